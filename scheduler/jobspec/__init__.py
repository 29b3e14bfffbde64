"""Job files: schema, parsing, validation, defaults, cron schedules and diffs."""
