-- additive
-- Role assignments of one project or role, in the order in which lists read them.
CREATE INDEX assignments_in_place_order ON assignments (place, actor, role_id, inherited);
CREATE INDEX assignments_in_role_order ON assignments (role_id, actor, place, inherited);
DROP INDEX assignments_by_place;
DROP INDEX assignments_by_role;

-- Pages of domains and of a project's children, and a project by name.
CREATE INDEX projects_that_are_domains ON projects (id) WHERE is_domain = 1;
CREATE INDEX projects_in_parent_order ON projects (parent_id, id);
CREATE INDEX projects_by_name_and_domain ON projects (name, domain_id, id);
DROP INDEX projects_by_parent;
DROP INDEX projects_of_any_domain;

CREATE INDEX memberships_in_group_order ON memberships (group_id, user_id);
DROP INDEX memberships_by_group;

-- Rows that are deleted with their project.
CREATE INDEX application_credentials_by_project ON application_credentials (project_id);
CREATE INDEX trusts_by_project ON trusts (project_id);
