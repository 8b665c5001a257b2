/*
 * LD_PRELOAD replacement for fdatasync(2) that fails on request. Creating a symbolic link at the path in SYNC_FAULT
 * makes the next sync of a file whose path contains the link's target fail, which removes the link. A later sync of
 * the same file succeeds, as it would on Linux, and is reported on standard error.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char *_Atomic failed = "";

int fdatasync(int file) {
  const char *order = getenv("SYNC_FAULT");
  char descriptor[32], path[PATH_MAX] = "", part[NAME_MAX] = "";
  snprintf(descriptor, sizeof descriptor, "/proc/self/fd/%d", file);
  if (!order || readlink(descriptor, path, sizeof path - 1) < 0) {
    abort();
  }
  if (strcmp(path, failed) == 0) {
    fprintf(stderr, "synced again after a failure: %s\n", path);
  }
  /* Only one thread can unlink the link, so only one sync fails. */
  if (readlink(order, part, sizeof part - 1) > 0 && strstr(path, part) && unlink(order) == 0) {
    failed = strdup(path);
    errno = EIO;
    return -1;
  }
  return (int)syscall(SYS_fdatasync, file);
}
