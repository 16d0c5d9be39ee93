-- additive
-- Unlike compute_gateways, these rows never expire: a gateway without the database can still have tunnels.
CREATE TABLE compute_gateway_states (address TEXT PRIMARY KEY, stopped_at BIGINT);

-- The gateway deletes its row when it has closed the removed host's connections.
CREATE TABLE compute_revocations (
    gateway TEXT NOT NULL,
    host TEXT NOT NULL,
    session BIGINT NOT NULL,
    PRIMARY KEY (gateway, host, session)
);
