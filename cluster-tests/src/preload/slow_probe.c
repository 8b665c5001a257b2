/*
 * LD_PRELOAD replacement for fdatasync(2) that delays the syncs of files without a name, as used by the disk probe of
 * `bristlecone doctor`. PROBE_DELAY_MS holds the delay. A negative value makes those syncs fail.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int fdatasync(int file) {
  struct stat status;
  if (fstat(file, &status) == 0 && status.st_nlink == 0) {
    long delay = atol(getenv("PROBE_DELAY_MS"));
    if (delay < 0) {
      errno = EIO;
      return -1;
    }
    nanosleep(&(struct timespec){delay / 1000, delay % 1000 * 1000000}, nullptr);
  }
  return (int)syscall(SYS_fdatasync, file);
}
