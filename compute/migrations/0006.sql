-- A value that the first control node encrypted. A node that cannot decrypt it has another key. It has one row.
CREATE TABLE compute_key_check (id BIGINT PRIMARY KEY, encrypted TEXT NOT NULL);
