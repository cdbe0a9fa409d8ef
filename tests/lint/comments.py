#!/usr/bin/env python3
"""
Tells of comments in C files that name functions, members or files which are not there: a rename has left them behind.
They are only named, because a comment may also speak of another project. OTHERS lists those that do.
"""

import re

import lint

# Strings are matched so that nothing in them begins a comment.
COMMENT = re.compile(r'"(?:\\.|[^"\\\n])*"|(?P<comment>/\*.*?\*/|//[^\n]*)', re.S)
NAME = re.compile(r"\b[a-z][a-z0-9]*(?:_[a-z0-9]+)+\b|\b\w+\.[ch]\b")
CODE = (".c", ".h", ".cpp", ".py", ".sh", "Makefile", ".mk")
# Of other projects and manuals, and made up for an example.
OTHERS = {
    "Float8_e4m3fn.h", "advanced_features", "api_router", "decode_head", "global_step800", "local_checkpoint", "msgpack_unpack",
    "net_weight", "nng_req0", "proc_pid_stat", "save_and_load", "sd_listen_fds", "sd_notify", "serde_json", "sglang_for_rl",
    "sysexits.h", "uv_async_send", "xxh3_128_hexdigest",
}  # fmt: skip
# A name that stands for several: NAME_handle, name_f32.
PLACEHOLDER = re.compile(r"name_\w+")


def names_known(files: dict[str, str]) -> set[str]:
    """All words of the code, and the names of files with and without their ends."""
    found = set(OTHERS)
    for path, text in files.items():
        name = path.rpartition("/")[2]
        found |= {name, name.partition(".")[0]}
        if path.endswith(CODE) and path != "tests/lint/comments.py":
            code = (
                COMMENT.sub(lambda match: " " if match["comment"] else match[0], text)
                if path.endswith((".c", ".h"))
                else text
            )
            found |= set(re.findall(r"\w+", code))
    return found


def check_names(files: dict[str, str]) -> list[str]:
    known = names_known(files)
    return [
        f"{path}:{text.count(chr(10), 0, comment.start() + name.start()) + 1}: there is no {name[0]}"
        for path, text in files.items()
        if path.endswith((".c", ".h"))
        for comment in COMMENT.finditer(text)
        if comment["comment"]
        for name in NAME.finditer(comment[0])
        if name[0] not in known and not PLACEHOLDER.fullmatch(name[0])
    ]


if __name__ == "__main__":
    left = check_names(lint.project_files())
    for finding in left:
        print(f"note: {finding}")
    lint.main(
        [
            lint.Rule(
                "names in comments",
                lambda files: [finding for finding in check_names(files) if finding not in left],
                {"proto/planted.c": "/* See planted_elsewhere. */\n"},
            ),
        ]
    )
