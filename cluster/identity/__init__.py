"""Identities of replicas and nodes: certificates, TLS, link authentication and enrolment."""
