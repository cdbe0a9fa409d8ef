#!/usr/bin/env python3
"""
Every fuzz target has a corpus for the plain test run to replay.
"""

import os

import lint


def check_corpora(files):
    findings = []
    for path in files:
        folder, name = os.path.split(path)
        if folder == "tests/fuzz" and name.startswith("fuzz_") and name.endswith(".c"):
            corpus = os.path.join(lint.ROOT, folder, "corpus", name[len("fuzz_") : -len(".c")])
            if not os.path.isdir(corpus) or not os.listdir(corpus):
                findings.append(f"{path}: no corpus")
    return findings


if __name__ == "__main__":
    lint.main(
        [
            lint.Rule("corpora", check_corpora, {"tests/fuzz/fuzz_planted.c": ""}),
        ]
    )
