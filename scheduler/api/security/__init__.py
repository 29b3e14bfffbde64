"""The security endpoints and rules: tokens, certificates, access to jobs, secrets and the audit log."""
