/* Preloaded into a node: each sync first sleeps as many milliseconds as the file $SYNC_DELAY has
 * bytes. A sync that sleeps ends as soon as the file has become shorter. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int file) {
    struct stat delay;
    for (long slept = 0; !stat(getenv("SYNC_DELAY"), &delay) && slept < delay.st_size; slept += 10)
        usleep(10000);
    return syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }
int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
