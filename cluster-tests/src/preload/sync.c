/*
 * fdatasync(2) that fails once, for a program that is started with this in LD_PRELOAD: as soon as there is a symbolic
 * link at the path that SYNC_FAULT names, for the next file whose path contains the link's target. The link is removed
 * then. A later sync of the same file succeeds, as on Linux, which has forgotten the error; it is told on standard error.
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
  /* Of several threads one removes the link. */
  if (readlink(order, part, sizeof part - 1) > 0 && strstr(path, part) && unlink(order) == 0) {
    failed = strdup(path);
    errno = EIO;
    return -1;
  }
  return (int)syscall(SYS_fdatasync, file);
}
