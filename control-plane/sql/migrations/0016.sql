-- additive
-- The storage policies that have held volumes. The first row revokes the mark above.
CREATE TABLE chunk_policies (
    policy BIGINT NOT NULL PRIMARY KEY
);
