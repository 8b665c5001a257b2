/*
 * usage: slow-sync MICROSECONDS COUNTERS COMMAND...
 *
 * Becomes COMMAND, and delays each fsync and fdatasync of it and its descendants, as a slower disk would. A seccomp
 * filter hands those calls to a supervisor, so this also works for static programs, unlike LD_PRELOAD. The filter
 * refuses io_uring, through which a sync would escape it. Needs Linux 5.5.
 *
 * The file COUNTERS holds two native 64-bit integers, to which the supervisor adds: the number of delayed syncs, and
 * the nanoseconds for which it held them.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* Further syncs wait in the kernel. */
#define HELD_MAX 1024
#define SECOND 1000000000

struct counters {
  _Atomic uint64_t syncs, nanoseconds;
};

static int64_t now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return (int64_t)time.tv_sec * SECOND + time.tv_nsec;
}

/* Returns the descriptor from which the syncs of this process can be received. */
static int install_filter(void) {
  struct sock_filter steps[] = {
      BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 4, 0),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 3, 0),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_io_uring_setup, 1, 0),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
  };
  struct sock_fprog program = {sizeof steps / sizeof *steps, steps};
  if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) < 0) {
    return -1;
  }
  /* Without SPEC_ALLOW, some kernels would slow the server down with mitigations. */
  int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
  return (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
}

/* Returns when the server has exited. All syncs wait equally long, so they leave the queue in their order. */
static void supervise(int listener, int server, int64_t delay, struct counters *counters) {
  static struct {
    uint64_t id;
    int64_t since;
  } held[HELD_MAX];
  size_t released = 0, received = 0;

  /* On a busy machine, a wait for a core would add to the delay. Only root may raise a priority. */
  setpriority(PRIO_PROCESS, 0, -20);
  prctl(PR_SET_TIMERSLACK, 1);

  for (;;) {
    int64_t left = 0;
    if (released < received) {
      int64_t waited = now() - held[released % HELD_MAX].since;
      left = delay - waited;
      if (left <= 0) {
        counters->syncs++;
        counters->nanoseconds += waited;
        struct seccomp_notif_resp response = {.id = held[released++ % HELD_MAX].id};
        response.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        /* This fails if a signal has interrupted the caller, which then syncs again. */
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
        continue;
      }
    }

    struct pollfd events[] = {{server, POLLIN, 0}, {listener, received - released < HELD_MAX ? POLLIN : 0, 0}};
    struct timespec timeout = {left / SECOND, left % SECOND};
    ppoll(events, 2, left > 0 ? &timeout : nullptr, nullptr);
    if (events[0].revents) {
      return;
    }

    struct seccomp_notif request = {0};
    if ((events[1].revents & POLLIN) && ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request) == 0) {
      held[received % HELD_MAX].id = request.id;
      held[received++ % HELD_MAX].since = now();
    }
  }
}

int main(int count, char **arguments) {
  if (count < 4) {
    errx(2, "usage: slow-sync MICROSECONDS COUNTERS COMMAND...");
  }
  int file = open(arguments[2], O_RDWR | O_CLOEXEC);
  struct counters *counters = mmap(nullptr, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (counters == MAP_FAILED) {
    err(1, "cannot map %s", arguments[2]);
  }
  /* Both descriptors are closed by exec. */
  int server = (int)syscall(SYS_pidfd_open, getpid(), 0);
  int listener = install_filter();
  if (server < 0 || listener < 0) {
    err(1, "cannot intercept syncs");
  }

  /* Forked twice, so that the supervisor's CPU time does not count as that of the server's children. */
  pid_t child = fork();
  if (child == 0) {
    pid_t supervisor = fork();
    if (supervisor == 0) {
      supervise(listener, server, 1000 * atoll(arguments[1]), counters);
    }
    _exit(supervisor < 0);
  }
  int status;
  if (child < 0 || waitpid(child, &status, 0) < 0 || status != 0) {
    errx(1, "cannot start the supervisor");
  }
  execvp(arguments[3], arguments + 3);
  err(1, "cannot run %s", arguments[3]);
}
