/*
 * getaddrinfo(3) with a name server that is slow or fails, for a program that is started with this in LD_PRELOAD. The
 * file that NAMES_FILE names has a line "NAME MILLISECONDS ADDRESS" for each name: its lookup takes that long, and
 * fails if ADDRESS is "-". All other names are the system's.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

typedef int lookup(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
  lookup *real = (lookup *)dlsym(RTLD_NEXT, "getaddrinfo");
  const char *path = getenv("NAMES_FILE");
  FILE *file = name && path ? fopen(path, "re") : NULL;
  char listed[256], address[64];
  long millis;
  int found = 0;
  while (file && !found && fscanf(file, "%255s %ld %63s", listed, &millis, address) == 3) {
    found = strcmp(listed, name) == 0;
  }
  if (file) {
    fclose(file);
  }
  if (!found) {
    return real(name, service, hints, result);
  }
  struct timespec left = {millis / 1000, millis % 1000 * 1000000};
  while (nanosleep(&left, &left) != 0) {
  }
  return strcmp(address, "-") == 0 ? EAI_AGAIN : real(address, service, hints, result);
}
