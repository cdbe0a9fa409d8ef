/*
 * Says in words who has locked a file, if a file has the holder's pid in it. If the holder runs in a container, or on another host that
 * shares the file system, its pid is that of another process here, or of none.
 */
#pragma once

enum { LOCK_HOLDER_BYTES = 96 };

/*
 * "pid 4711", or "which runs in another container or on another host (pid 1 there)". pid_fd: of the file with the pid, -1:
 * none; lock_fd: of what is locked.
 */
void lock_holder_tell(int pid_fd, int lock_fd, char ret_text[LOCK_HOLDER_BYTES]);
