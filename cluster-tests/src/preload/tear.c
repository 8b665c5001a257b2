/*
 * LD_PRELOAD replacement for pwrite(2) that simulates a torn write. Creating a symbolic link at the path in TORN_WRITE
 * makes the next write of three or more sectors to a log segment store only some of them and kill the process. The
 * link's target selects the sectors to drop: "first", "middle" or "last".
 */
#define _GNU_SOURCE
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define SECTOR 512

static int is_segment(int file) {
  char descriptor[32], path[PATH_MAX] = "";
  snprintf(descriptor, sizeof descriptor, "/proc/self/fd/%d", file);
  return readlink(descriptor, path, sizeof path - 1) > 0 && strstr(path, ".seg");
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
  const char *order = getenv("TORN_WRITE");
  char lost[16] = "";
  size_t sectors = count / SECTOR;
  if (!order || sectors < 3 || readlink(order, lost, sizeof lost - 1) <= 0 || !is_segment(file) || unlink(order) != 0) {
    return syscall(SYS_pwrite64, file, bytes, count, offset);
  }
  for (size_t at = 0; at < sectors; at++) {
    int is_lost = lost[0] == 'f' ? at < sectors / 2 : lost[0] == 'm' ? at == sectors / 2 : at >= sectors / 2;
    if (!is_lost) {
      syscall(SYS_pwrite64, file, (const char *)bytes + at * SECTOR, SECTOR, offset + at * SECTOR);
    }
  }
  kill(getpid(), SIGKILL);
  abort();
}
