"""Accepts TCP, TLS and WebSocket connections and runs the broker on asyncio."""
