"""Describes each rank's shards of a model, and exchanges values between ranks. No code here needs a daemon."""
