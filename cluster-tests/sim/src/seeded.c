/*
 * A seeded replacement for getrandom(2). Hash map order, the runtime's choice among ready branches and all other
 * randomness in the process come from this call, so setting BRISTLECONE_SIM_SEED makes the process deterministic.
 * If the variable is unset, the call is forwarded to the kernel.
 */
#define _GNU_SOURCE
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <unistd.h>

static enum { UNKNOWN, SYSTEM, SEEDED } source = UNKNOWN;
static uint64_t state;

static uint64_t next(void) {
  uint64_t z = state += 0x9e3779b97f4a7c15u;
  z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
  z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
  return z ^ (z >> 31);
}

ssize_t getrandom(void *buffer, size_t length, unsigned flags) {
  if (source == UNKNOWN) {
    const char *seed = getenv("BRISTLECONE_SIM_SEED");
    source = seed ? SEEDED : SYSTEM;
    state = seed ? strtoull(seed, nullptr, 10) : 0;
  }
  if (source == SYSTEM) {
    return syscall(SYS_getrandom, buffer, length, flags);
  }
  unsigned char *bytes = buffer;
  for (size_t i = 0; i < length; i++) {
    bytes[i] = (unsigned char)next();
  }
  return (ssize_t)length;
}
