"""Servers, proxies and browsers that tests start."""
