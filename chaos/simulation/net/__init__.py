"""The simulated network: TCP, link faults, and the aiohttp and direct transports."""
