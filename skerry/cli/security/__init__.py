"""Commands for certificates, API tokens and the audit log."""
