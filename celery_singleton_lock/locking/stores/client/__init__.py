"""How the Redis store reaches its servers: addresses, connections, Sentinel and clusters."""
