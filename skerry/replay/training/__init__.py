"""Train and evaluate scheduling policies on replays, and train load forecasters."""
