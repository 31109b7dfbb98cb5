/* Preloaded into a node: calls hang while the symbolic link $HANG_LINK names them. Its target is
 * "statvfs", "stderr", or a part of the path of the files whose syncs shall hang. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(const char *name) {
    int saved = errno;
    char target[64] = "";
    while (readlink(getenv("HANG_LINK"), target, sizeof target - 1) > 0 && strstr(name, target))
        usleep(10000);
    errno = saved;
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
