"""Authentication and role-based access control: users, roles, permissions, passwords and tokens."""
