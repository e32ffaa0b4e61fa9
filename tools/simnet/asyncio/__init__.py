"""Hosts that run asyncio."""
