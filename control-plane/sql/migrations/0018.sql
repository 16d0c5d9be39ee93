-- additive
-- Tells the database from its older copies. It has at most one row. See node/src/control_plane/binding/generation.rs.
CREATE TABLE generation (
    id BIGINT NOT NULL PRIMARY KEY,
    number BIGINT NOT NULL,
    -- The operator has chosen this copy, even if it is older.
    adopted BIGINT NOT NULL
);
