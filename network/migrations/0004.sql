-- additive
ALTER TABLE networks ADD COLUMN dns_domain TEXT NOT NULL DEFAULT '';
ALTER TABLE network_ports ADD COLUMN dns_name TEXT NOT NULL DEFAULT '';
ALTER TABLE network_ports ADD COLUMN dns_domain TEXT NOT NULL DEFAULT '';
