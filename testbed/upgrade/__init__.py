"""Deploy a released commit, and upgrade it to this checkout with the commands of ``docs/guides/upgrading.md``."""
