"""Commands that submit, inspect and change jobs and applications."""
