-- The certificate authority of hypervisor hosts. It has one row.
CREATE TABLE compute_host_authority (id BIGINT PRIMARY KEY, certificate TEXT NOT NULL, encrypted_key TEXT NOT NULL);

-- A removed host keeps its row without a key, so that its session epoch never goes back.
CREATE TABLE compute_host_identities (
    name TEXT PRIMARY KEY,
    key_digest TEXT,
    certificate_expires_at BIGINT NOT NULL,
    session BIGINT NOT NULL,
    -- The gateway of the newest session, and the IP address that the host connected from.
    gateway TEXT,
    address TEXT
);

-- key_digest is set once the token has been used. Only that key can repeat the join.
CREATE TABLE compute_host_tokens (
    name TEXT PRIMARY KEY,
    secret_hash TEXT NOT NULL,
    expires_at BIGINT NOT NULL,
    key_digest TEXT
);

CREATE TABLE compute_gateways (address TEXT PRIMARY KEY, has_conductor BIGINT NOT NULL, seen_at BIGINT NOT NULL);
