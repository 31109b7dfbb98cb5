/* An LD_PRELOAD library that makes a node's system calls hang while the symlink $HANG_LINK exists.
 * The link's target selects the calls: "statvfs", "stderr" (writes to it), or a substring of a
 * file's path (fsync of that file). */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(const char *name) {
    int saved_errno = errno;
    char target[64] = "";
    while (readlink(getenv("HANG_LINK"), target, sizeof target - 1) > 0 && strstr(name, target))
        usleep(10000);
    errno = saved_errno;
}

int fsync(int file) {
    char link[32], path[1024] = "";
    sprintf(link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0) hang(path);
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) { return fsync(file); }

int statvfs64(const char *path, void *result) {
    int (*real)(const char *, void *) = dlsym(RTLD_NEXT, "statvfs64");
    hang("statvfs");
    return real(path, result);
}

ssize_t write(int file, const void *data, size_t size) {
    if (file == STDERR_FILENO) hang("stderr");
    return syscall(SYS_write, file, data, size);
}
