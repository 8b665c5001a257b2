"""Runs the server as `python -m bristlecone`."""

from bristlecone import main

main()
