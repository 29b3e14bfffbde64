"""Run test suites that are written in the format of Antithesis. See docs/guides/antithesis.md."""
