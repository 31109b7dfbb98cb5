/* An LD_PRELOAD library that traces a process's changes to one directory, and injects faults.
 *
 * Every call that creates, modifies, renames, deletes or syncs a file is recorded in order. Only
 * one thread may write each file.
 *
 *   DKV_RECORD_DIRECTORY  The directory, as an absolute path without symbolic links.
 *   DKV_RECORD_TRACE      The output file. Each event is a struct record, a name and data.
 *   DKV_FAIL_SYNC=n       The n-th file sync fails with EIO. Later syncs succeed, as on Linux.
 *   DKV_FAIL_WRITE=n      The n-th write stops halfway. Later writes fail with ENOSPC.
 *   DKV_KILL_SYNC=n       The process exits just before the n-th file sync.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#define MAX_FILES 1024
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

struct __attribute__((packed)) record {
    char kind; /* See EventKind in recording.py. */
    int64_t offset;
    uint32_t name_bytes, data_bytes;
};

static char *names[MAX_FILES]; /* File names by descriptor. "" is the directory itself. */
static const char *directory;
static int trace = -1;
static long fail_sync, fail_write, kill_sync, syncs, writes;

static long getenv_long(const char *variable) {
    const char *text = getenv(variable);
    return text ? atol(text) : 0;
}

__attribute__((constructor)) static void initialize(void) {
    directory = getenv("DKV_RECORD_DIRECTORY");
    const char *path = getenv("DKV_RECORD_TRACE");
    fail_sync = getenv_long("DKV_FAIL_SYNC");
    fail_write = getenv_long("DKV_FAIL_WRITE");
    kill_sync = getenv_long("DKV_KILL_SYNC");
    if (directory && path)
        trace = REAL(open)(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
}

/* Returns the path relative to the traced directory, or NULL if the path is outside it. */
static const char *relative_name(const char *path) {
    size_t bytes = directory ? strlen(directory) : 0;
    if (trace < 0 || !path || strncmp(path, directory, bytes))
        return NULL;
    return path[bytes] == '/' ? path + bytes + 1 : path[bytes] ? NULL : "";
}

static const char *file_name(int file) {
    return file >= 0 && file < MAX_FILES ? names[file] : NULL;
}

static void record(char kind, const char *name, int64_t offset, const void *data, size_t bytes) {
    struct record head = {kind, offset, strlen(name), bytes};
    struct iovec parts[] = {
        {&head, sizeof head}, {(void *)name, head.name_bytes}, {(void *)data, bytes}};
    if (REAL(writev)(trace, parts, 3) != (ssize_t)(sizeof head + head.name_bytes + bytes))
        abort();
}

static int record_open(int file, const char *path, int flags, int existed) {
    const char *name = relative_name(path);
    if (file < 0 || !name)
        return file;
    if (file >= MAX_FILES)
        abort();
    free(names[file]);
    names[file] = strdup(name);
    if (!existed)
        record('C', name, 0, NULL, 0);
    else if (flags & O_TRUNC)
        record('T', name, 0, NULL, 0);
    return file;
}

#define OPEN(call)                                                                                 \
    int call(const char *path, int flags, ...) {                                                   \
        va_list args;                                                                              \
        va_start(args, flags);                                                                     \
        mode_t mode = flags & O_CREAT ? va_arg(args, mode_t) : 0;                                  \
        va_end(args);                                                                              \
        int existed = !access(path, F_OK);                                                         \
        return record_open(REAL(call)(path, flags, mode), path, flags, existed);                   \
    }
OPEN(open)
OPEN(open64)

int close(int file) {
    if (file_name(file)) {
        free(names[file]);
        names[file] = NULL;
    }
    return REAL(close)(file);
}

int unlink(const char *path) {
    int result = REAL(unlink)(path);
    if (!result && relative_name(path))
        record('U', relative_name(path), 0, NULL, 0);
    return result;
}

int rename(const char *from, const char *to) {
    int result = REAL(rename)(from, to);
    const char *name = relative_name(from), *new_name = relative_name(to);
    if (!result && name && new_name)
        record('R', name, 0, new_name, strlen(new_name));
    return result;
}

/* Returns how many bytes a write may store, or -1 if the write must fail. */
static ssize_t limit_write(const char *name, size_t bytes) {
    if (!name || !fail_write || !strcmp(name, "marks") || ++writes < fail_write)
        return bytes;
    if (writes == fail_write)
        record('H', name, 0, NULL, 0);
    if (writes == fail_write && bytes > 1)
        return bytes / 2;
    errno = ENOSPC;
    return -1;
}

static ssize_t record_write(const char *name, int64_t offset, const void *data, ssize_t result) {
    if (name && result > 0)
        record('W', name, offset, data, result);
    return result;
}

#define PWRITE(call, offset_type)                                                                  \
    ssize_t call(int file, const void *data, size_t bytes, offset_type offset) {                   \
        ssize_t limit = limit_write(file_name(file), bytes);                                       \
        if (limit < 0)                                                                             \
            return limit;                                                                          \
        return record_write(file_name(file), offset, data, REAL(call)(file, data, limit, offset)); \
    }
PWRITE(pwrite, off_t)
PWRITE(pwrite64, off64_t)

ssize_t write(int file, const void *data, size_t bytes) {
    if (!file_name(file))
        return REAL(write)(file, data, bytes);
    ssize_t limit = limit_write(file_name(file), bytes);
    if (limit < 0)
        return limit;
    ssize_t result = REAL(write)(file, data, limit);
    return record_write(file_name(file), lseek(file, 0, SEEK_CUR) - result, data, result);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    if (!file_name(file))
        return REAL(writev)(file, parts, count);
    ssize_t sum = 0;
    for (int i = 0; i < count; i++) {
        ssize_t result = write(file, parts[i].iov_base, parts[i].iov_len);
        if (result < 0)
            return sum ? sum : result;
        sum += result;
        if (result < (ssize_t)parts[i].iov_len)
            break;
    }
    return sum;
}

#define TRUNCATE(call, size_type)                                                                  \
    int call(int file, size_type size) {                                                           \
        int result = REAL(call)(file, size);                                                       \
        if (!result && file_name(file))                                                            \
            record('T', file_name(file), size, NULL, 0);                                           \
        return result;                                                                             \
    }
TRUNCATE(ftruncate, off_t)
TRUNCATE(ftruncate64, off64_t)

static int traced_sync(int file, int (*sync)(int)) {
    const char *name = file_name(file);
    if (name && *name) {
        if (++syncs == kill_sync)
            _exit(137);
        if (syncs == fail_sync) {
            record('E', name, 0, NULL, 0);
            errno = EIO;
            return -1;
        }
    }
    int result = sync(file);
    if (!result && name)
        record(*name ? 'S' : 'F', name, 0, NULL, 0);
    return result;
}

int fsync(int file) { return traced_sync(file, REAL(fsync)); }

int fdatasync(int file) { return traced_sync(file, REAL(fdatasync)); }
