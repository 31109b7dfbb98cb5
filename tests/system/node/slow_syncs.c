/* An LD_PRELOAD library that delays fsync and fdatasync.
 *
 * The delay in milliseconds is the size in bytes of the file $SYNC_DELAY. The size is polled, so
 * truncating the file also releases a call that is already waiting. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int call_after_delay(long number, int fd) {
    struct stat delay;
    for (long ms = 0; !stat(getenv("SYNC_DELAY"), &delay) && ms < delay.st_size; ms += 10)
        usleep(10000);
    return syscall(number, fd);
}

int fsync(int fd) { return call_after_delay(SYS_fsync, fd); }
int fdatasync(int fd) { return call_after_delay(SYS_fdatasync, fd); }
