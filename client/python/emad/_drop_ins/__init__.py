"""Module paths that pickles of earlier releases name."""
