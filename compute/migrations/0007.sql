-- additive
-- The user's name at the time. A project's members cannot look up each other in the identity service.
ALTER TABLE compute_actions ADD COLUMN user_name TEXT;
