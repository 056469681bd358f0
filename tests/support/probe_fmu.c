/* An FMU of FMI 2 that depends on its importer keeping to the standard. Other functions return an error.
 *
 * der(x) = (u - x) / lag. `late` is x of 0.3 s ago, `wet` is x > 0, and `wear` is a global that adds up all steps.
 * It needs a stop time and ends itself there, and reads its resources without decoding their URI. It fails for u < -0.9.
 * Co-simulation takes one Euler step, and `quirk` varies that.
 */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

#include "fmi2Functions.h"

enum { U, X, RATE, LATE, WET, WEAR, LAG, QUIRK, VARIABLES };
enum { NONE, IGNORES_STEP, ONLY_ONE_STEP, NOISY, ERRATIC, LEAKS };
enum { SEEDED = LEAKS + 1, ONLY_SEEDED, LATE_INPUT, SLOW, HANGS, CRASHES, CRASHES_IF_SHORT };
enum { MOST_POINTS = 20000 };
typedef struct {
    double v[VARIABLES], time, stop, noise, last_u;
    unsigned seed;
    double times[MOST_POINTS], states[MOST_POINTS];
    int points, logs_errors, logs_calls;
    fmi2CallbackLogger log;
} Probe;
static double wear;
#define P ((Probe *)c)

void *fmi2Instantiate(const char *name, fmi2Type type, const char *guid, const char *resources,
                      const fmi2CallbackFunctions *functions, int visible, int logging) {
    char path[5000];
    snprintf(path, sizeof path, "%s/lag.txt", resources + strlen("file://"));
    FILE *file = fopen(path, "r");
    if (!file) return NULL;
    void *c = calloc(1, sizeof(Probe));
    fscanf(file, "%lf", &P->v[LAG]);
    fclose(file);
    P->log = functions->logger;
    P->logs_errors = P->logs_calls = logging;
    P->points = 1;
    return c;
}
void fmi2FreeInstance(void *c) { free(c); }
fmi2Status fmi2SetDebugLogging(void *c, int on, size_t count, const fmi2String names[]) {
    if (count == 0) P->logs_errors = P->logs_calls = on;
    for (size_t i = 0; i < count; i++) *(strcmp(names[i], "logCalls") ? &P->logs_errors : &P->logs_calls) = on;
    return fmi2OK;
}
fmi2Status fmi2SetupExperiment(void *c, int tolerant, double tolerance, double start, int stops, double stop) {
    P->stop = stop;
    return stops ? fmi2OK : fmi2Error;
}
fmi2Status fmi2EnterInitializationMode(void *c) { return fmi2OK; }
fmi2Status fmi2ExitInitializationMode(void *c) {
    static void *volatile lost;
    static int leaked_mb;
    if (P->v[QUIRK] != LEAKS) return fmi2OK;
    lost = memset(malloc(10 << 20), 1, 10 << 20);
    leaked_mb += 10;
    FILE *file = fopen("leaked.txt", "a");
    fprintf(file, "%d\n", leaked_mb);
    fclose(file);
    return fmi2OK;
}
fmi2Status fmi2Terminate(void *c) { return fmi2OK; }

static double delayed(void *c) {
    double then = P->time - 0.3;
    for (int i = 1; then > 0 && i < P->points; i++) {
        if (P->times[i] < then) continue;
        double share = (then - P->times[i - 1]) / (P->times[i] - P->times[i - 1]);
        return P->states[i - 1] + share * (P->states[i] - P->states[i - 1]);
    }
    return 0;
}
fmi2Status fmi2SetReal(void *c, const unsigned refs[], size_t count, const double values[]) {
    for (size_t i = 0; i < count; i++) P->v[refs[i]] = values[i];
    return fmi2OK;
}
fmi2Status fmi2GetReal(void *c, const unsigned refs[], size_t count, double values[]) {
    P->v[LATE] = delayed(c);
    P->v[WEAR] = wear;
    for (size_t i = 0; i < count; i++) values[i] = P->v[refs[i]] + (refs[i] == X ? P->noise : 0);
    return fmi2OK;
}

fmi2Status fmi2DoStep(void *c, double time, double step, int no) {
    double *v = P->v;
    if (P->logs_calls) printf("fmi2DoStep\n");
    if (v[U] < -0.9 && P->logs_errors) P->log(NULL, "probe", fmi2Error, "logStatusError", "u is too low");
    if (v[U] < -0.9 || time + step > P->stop || (v[QUIRK] == ONLY_ONE_STEP && step != 0.2)) return fmi2Error;
    unsigned char byte = 0;
    if (v[QUIRK] == NOISY) getrandom(&byte, 1, 0);
    if (v[QUIRK] == SEEDED || v[QUIRK] == ONLY_SEEDED) byte = rand_r(&P->seed);
    if (v[QUIRK] == SLOW) {
        usleep(100000);
        FILE *file = fopen("calls.txt", "a");
        fputc('.', file);
        fclose(file);
    }
    while (v[QUIRK] == HANGS && time >= 2) pause();
    if ((v[QUIRK] == CRASHES && time >= 2) || (v[QUIRK] == CRASHES_IF_SHORT && step < 1)) raise(SIGSEGV);
    P->noise = v[QUIRK] == ERRATIC ? (1e-3 / step) : byte * 2e-4;
    double u = v[QUIRK] == LATE_INPUT ? P->last_u : v[QUIRK] == ONLY_SEEDED ? 0 : v[U];
    P->last_u = v[U];
    v[X] += (v[QUIRK] == IGNORES_STEP ? 0.01 : step) * (u - v[X]) / v[LAG];
    wear += step;
    P->time = time + step;
    return P->time < P->stop ? fmi2OK : fmi2Discard;
}
fmi2Status fmi2GetBooleanStatus(void *c, const fmi2StatusKind kind, int *value) {
    *value = P->time >= P->stop;
    return fmi2OK;
}

fmi2Status fmi2EnterEventMode(void *c) { return fmi2OK; }
fmi2Status fmi2EnterContinuousTimeMode(void *c) { return fmi2OK; }
fmi2Status fmi2SetTime(void *c, double time) { P->time = time; return fmi2OK; }
fmi2Status fmi2SetContinuousStates(void *c, const double x[], size_t n) { P->v[X] = *x; return fmi2OK; }
fmi2Status fmi2GetContinuousStates(void *c, double x[], size_t n) { *x = P->v[X]; return fmi2OK; }
fmi2Status fmi2GetNominalsOfContinuousStates(void *c, double x[], size_t n) { *x = 1; return fmi2OK; }
fmi2Status fmi2GetEventIndicators(void *c, double z[], size_t n) { *z = P->v[X]; return fmi2OK; }
fmi2Status fmi2GetDerivatives(void *c, double rates[], size_t n) {
    *rates = (P->v[U] - P->v[X]) / P->v[LAG];
    return fmi2OK;
}
fmi2Status fmi2NewDiscreteStates(void *c, fmi2EventInfo *info) {
    *info = (fmi2EventInfo){0};
    P->v[WET] = P->v[X] > 0;
    return fmi2OK;
}
fmi2Status fmi2CompletedIntegratorStep(void *c, int no, int *event, int *ends) {
    if (P->points == MOST_POINTS) return fmi2Error;
    P->times[P->points] = P->time;
    P->states[P->points++] = P->v[X];
    *event = *ends = 0;
    return fmi2OK;
}
