-- What services share: the queue, quotas, and first answers to requests that come again.
CREATE TABLE jobs (
    id TEXT NOT NULL PRIMARY KEY,
    topic TEXT NOT NULL,
    -- The only worker that may take it, of a fanout.
    recipient TEXT,
    task TEXT NOT NULL,
    data TEXT NOT NULL,
    -- What is next; empty before the first step and after the end.
    step TEXT NOT NULL,
    -- act, abandon or undo
    stage TEXT NOT NULL,
    -- Times that a worker has begun with this step.
    attempts BIGINT NOT NULL,
    -- When it may be taken: the end of the lease while a worker has it, and null once it has ended.
    due BIGINT,
    worker TEXT,
    -- Grows whenever it is taken: who had it before can record nothing more.
    epoch BIGINT NOT NULL,
    cancelled BIGINT NOT NULL,
    -- Whether somebody waits for what comes of it.
    called BIGINT NOT NULL,
    made BIGINT NOT NULL,
    deadline BIGINT NOT NULL,
    -- Why it failed: the status and message of the error.
    status BIGINT,
    error TEXT
);
CREATE INDEX jobs_due ON jobs (topic, due);
CREATE TABLE workers (
    id TEXT NOT NULL PRIMARY KEY,
    topic TEXT NOT NULL,
    seen BIGINT NOT NULL
);
CREATE INDEX workers_topic ON workers (topic);
CREATE TABLE quotas (
    service TEXT NOT NULL,
    -- Empty: of all projects that have none of their own.
    project_id TEXT NOT NULL,
    resource TEXT NOT NULL,
    hard_limit BIGINT NOT NULL,
    PRIMARY KEY (service, project_id, resource)
);
CREATE TABLE answers (
    id TEXT NOT NULL PRIMARY KEY,
    answer TEXT NOT NULL,
    made BIGINT NOT NULL
);
CREATE INDEX answers_made ON answers (made);
