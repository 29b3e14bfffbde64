"""Network interfaces and their TCP implementation on aiohttp."""
