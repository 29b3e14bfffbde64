"""What every package uses: the base error, the histogram and worker threads. It imports nothing else of Skerry."""
