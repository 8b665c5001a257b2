"""The release of Temporal with which this run compares Bristlecone."""

import os

NEWER_SERVER = os.environ.get("BRISTLECONE_TEMPORAL_SERVER")
IS_NEWER = bool(NEWER_SERVER)
RELEASE = "1.32" if IS_NEWER else "1.31"
