"""Keeps our threads safe from signals and from forks."""
