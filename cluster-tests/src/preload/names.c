/*
 * LD_PRELOAD replacement for getaddrinfo(3) that simulates a slow or failing name server. The file named by NAMES_FILE
 * has one line "NAME MILLISECONDS ADDRESS" per name. The lookup takes that long, and fails if ADDRESS is "-". ADDRESS
 * may be a comma-separated list. Other names are resolved normally.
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
  FILE *file = name && path ? fopen(path, "re") : nullptr;
  char listed[256], address[256];
  long millis;
  int found = 0;
  while (file && !found && fscanf(file, "%255s %ld %255s", listed, &millis, address) == 3) {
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
  if (strcmp(address, "-") == 0) {
    return EAI_AGAIN;
  }
  char *rest;
  for (char *one = strtok_r(address, ",", &rest); one; one = strtok_r(nullptr, ",", &rest)) {
    int error = real(one, service, hints, result);
    if (error != 0) {
      return error;
    }
    while (*result) {
      result = &(*result)->ai_next;
    }
  }
  return 0;
}
