/* Comes before each file of the program `board`, so that one build serves all tests. */
#define _POSIX_C_SOURCE 200809L
#define _DARWIN_C_SOURCE

#include <stdlib.h>

#include "hierfl_settings.h"

#undef HIERFL_PORT
#undef HIERFL_IS_SERIAL
#undef HIERFL_REPEATS
#undef HIERFL_BUFFER_BYTES
#define HIERFL_PORT atoi(getenv("GATEWAY_PORT"))
#define HIERFL_IS_SERIAL (HIERFL_PORT == 0)
#define HIERFL_REPEATS 1
#define HIERFL_BUFFER_BYTES 100000
