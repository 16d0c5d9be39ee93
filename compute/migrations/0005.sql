-- What each project's servers count against its quotas, so that a create reads one row. `store::servers` keeps it.
CREATE TABLE compute_usage (
    project_id TEXT PRIMARY KEY,
    instances BIGINT NOT NULL,
    cores BIGINT NOT NULL,
    ram BIGINT NOT NULL
);
INSERT INTO compute_usage (project_id, instances, cores, ram)
    SELECT project_id, COUNT(*), SUM(vcpus), SUM(memory_mib) FROM compute_servers WHERE deleted = 0 GROUP BY project_id;

-- For the lists that include deleted servers: usage reports and `changes-since`.
CREATE INDEX compute_servers_history ON compute_servers (project_id, created_at, id);
