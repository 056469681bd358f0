/* A tank as an FMU of FMI 2 and 3, for co-simulation and model exchange. Functions that are not here return an error.
 *
 * der(level) = gear * inflow + spouts[1] - 2 * spouts[2] - level / lag, unless it is shut. Co-simulation takes one
 * Euler step. In model exchange the level halves when it reaches the brim, and a pulse of 1 is added at pulse_time.
 * It fails below 0, and ends itself above 50. Its initialisation overwrites `ignored`.
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "fmi2Functions.h"
#include "fmi3Functions.h"

enum { TIME, LEVEL, RATE, INFLOW, LAG, LEVEL_START, IGNORED, BRIM, PULSE_TIME, GEAR, SHUT, MADE, ALIVE, LETTERS, SPOUTS };
enum { OK = 0, DISCARD = 2, ERROR = 3, FATAL = 4 };
typedef struct {
    double v[SPOUTS + 2];
    int pulsed, continuous;
    fmi2CallbackLogger log2;
    fmi3LogMessageCallback log3;
} Tank;
static int made, alive;

static int reset(Tank *t) {
    const double starts[SPOUTS + 2] = {[LAG] = 1, [LEVEL_START] = 1, [BRIM] = 1e9, [PULSE_TIME] = 1e9, [GEAR] = 1};
    memcpy(t->v, starts, sizeof starts);
    t->pulsed = t->continuous = 0;
    return OK;
}

static Tank *make(const char *token) {
    if (strcmp(token, "tank")) {
        printf("no licence found\n");
        return NULL;
    }
    Tank *t = calloc(1, sizeof *t);
    made++, alive++;
    reset(t);
    return t;
}

static int evaluate(Tank *t) {
    double *v = t->v;
    v[RATE] = v[SHUT] ? 0 : v[GEAR] * v[INFLOW] + v[SPOUTS] - 2 * v[SPOUTS + 1] - v[LEVEL] / v[LAG];
    if (v[GEAR] == 13) return FATAL;
    if (v[LEVEL] >= 0) return OK;
    printf("printed,\n");
    if (t->log2) t->log2(NULL, "tank", fmi2Error, "error", "the tank is %s", "dry");
    if (t->log3) t->log3(NULL, fmi3Error, "error", "the tank is dry");
    return ERROR;
}

static int initialised(Tank *t) {
    t->v[LEVEL] = t->v[LEVEL_START];
    t->v[IGNORED] = 0;
    return OK;
}

static int euler(Tank *t, double time, double step) {
    if (time - t->v[TIME] > 1e-9 || t->v[TIME] - time > 1e-9) return FATAL;
    evaluate(t);
    t->v[LEVEL] += step * t->v[RATE];
    t->v[TIME] += step;
    return evaluate(t);
}

static void handle_events(Tank *t) {
    if (t->v[LEVEL] >= t->v[BRIM]) t->v[LEVEL] /= 2;
    if (!t->pulsed && t->v[TIME] >= t->v[PULSE_TIME]) t->pulsed = 1, t->v[LEVEL] += 1;
}

#define T ((Tank *)c)
#define GET(n) { \
    size_t at = 0; \
    T->v[MADE] = made, T->v[ALIVE] = alive; \
    for (size_t i = 0; i < count; i++) \
        for (int k = 0; k <= (refs[i] == SPOUTS); k++) values[at++] = T->v[refs[i] + k]; \
    return at == n ? OK : FATAL; }
#define SET(n, discrete) { \
    size_t at = 0; \
    for (size_t i = 0; i < count; i++) \
        for (int k = 0; k <= (refs[i] == SPOUTS); k++) T->v[refs[i] + k] = values[at++]; \
    return at == n && !(discrete && T->continuous) ? OK : FATAL; }
#define ACCESS2(Type, discrete) \
    fmi2Status fmi2Get##Type(void *c, const unsigned refs[], size_t count, fmi2##Type values[]) GET(count) \
    fmi2Status fmi2Set##Type(void *c, const unsigned refs[], size_t count, const fmi2##Type values[]) SET(count, discrete)
#define ACCESS3(Type, discrete) \
    fmi3Status fmi3Get##Type(void *c, const unsigned refs[], size_t count, fmi3##Type values[], size_t n) GET(n) \
    fmi3Status fmi3Set##Type(void *c, const unsigned refs[], size_t count, const fmi3##Type values[], size_t n) SET(n, discrete)
#define SHARED(fmi) \
    void fmi##FreeInstance(void *c) { alive--; free(c); } \
    fmi##Status fmi##Reset(void *c) { return reset(c); } \
    fmi##Status fmi##Terminate(void *c) { return OK; } \
    fmi##Status fmi##ExitInitializationMode(void *c) { return initialised(c); } \
    fmi##Status fmi##EnterEventMode(void *c) { T->continuous = 0; return OK; } \
    fmi##Status fmi##EnterContinuousTimeMode(void *c) { T->continuous = 1; return OK; } \
    fmi##Status fmi##SetTime(void *c, double time) { T->v[TIME] = time; return OK; } \
    fmi##Status fmi##SetContinuousStates(void *c, const double x[], size_t n) { T->v[LEVEL] = *x; return OK; } \
    fmi##Status fmi##GetContinuousStates(void *c, double x[], size_t n) { *x = T->v[LEVEL]; return OK; } \
    fmi##Status fmi##GetNominalsOfContinuousStates(void *c, double x[], size_t n) { *x = 1; return OK; } \
    fmi##Status fmi##GetEventIndicators(void *c, double z[], size_t n) { *z = T->v[LEVEL] - T->v[BRIM]; return OK; } \
    fmi##Status fmi##CompletedIntegratorStep(void *c, fmi##Boolean no, fmi##Boolean *event, fmi##Boolean *end) { \
        *event = 0, *end = T->v[LEVEL] > 50; \
        return OK; }

ACCESS2(Real, 0) ACCESS2(Integer, 1) ACCESS2(Boolean, 1) SHARED(fmi2)
ACCESS3(Float64, 0) ACCESS3(Int32, 1) ACCESS3(Boolean, 1) SHARED(fmi3)

void *fmi2Instantiate(const char *name, fmi2Type type, const char *guid, const char *resources,
                      const fmi2CallbackFunctions *functions, int visible, int logging) {
    Tank *t = make(guid);
    if (t) t->log2 = functions->logger;
    return t;
}
fmi2Status fmi2SetupExperiment(void *c, int tolerant, double tolerance, double start, int stops, double stop) {
    T->v[TIME] = start;
    return OK;
}
fmi2Status fmi2EnterInitializationMode(void *c) { return OK; }
fmi2Status fmi2SetString(void *c, const unsigned refs[], size_t count, const fmi2String values[]) {
    T->v[LETTERS] = strlen(*values);
    return OK;
}
fmi2Status fmi2DoStep(void *c, double time, double step, int no) {
    int status = euler(c, time, step);
    return status == OK && T->v[LEVEL] > 50 ? DISCARD : status;
}
fmi2Status fmi2GetBooleanStatus(void *c, const fmi2StatusKind kind, int *value) {
    *value = kind == fmi2Terminated && T->v[LEVEL] > 50;
    return OK;
}
fmi2Status fmi2GetDerivatives(void *c, double rates[], size_t n) {
    int status = evaluate(c);
    *rates = T->v[RATE];
    return status;
}
fmi2Status fmi2NewDiscreteStates(void *c, fmi2EventInfo *info) {
    handle_events(c);
    *info = (fmi2EventInfo){.nextEventTimeDefined = !T->pulsed, .nextEventTime = T->v[PULSE_TIME]};
    return OK;
}

void *fmi3InstantiateModelExchange(const char *name, const char *token, const char *resources, bool visible,
                                   bool logging, void *environment, fmi3LogMessageCallback log) {
    Tank *t = make(token);
    if (t) t->log3 = log;
    return t;
}
void *fmi3InstantiateCoSimulation(const char *name, const char *token, const char *resources, bool visible, bool logging,
                                  bool events, bool early, const unsigned refs[], size_t count, void *environment,
                                  fmi3LogMessageCallback log, fmi3IntermediateUpdateCallback update) {
    return fmi3InstantiateModelExchange(name, token, resources, visible, logging, environment, log);
}
fmi3Status fmi3EnterInitializationMode(void *c, bool tolerant, double tolerance, double start, bool stops, double stop) {
    T->v[TIME] = start;
    return OK;
}
fmi3Status fmi3SetString(void *c, const unsigned refs[], size_t count, const fmi3String values[], size_t n) {
    T->v[LETTERS] = strlen(*values);
    return OK;
}
fmi3Status fmi3DoStep(void *c, double time, double step, bool no, bool *event, bool *end, bool *early, double *reached) {
    int status = euler(c, time, step);
    *event = *early = false, *end = T->v[LEVEL] > 50, *reached = T->v[TIME];
    return status;
}
fmi3Status fmi3GetContinuousStateDerivatives(void *c, double rates[], size_t n) {
    return (int)fmi2GetDerivatives(c, rates, n);
}
fmi3Status fmi3UpdateDiscreteStates(void *c, bool *again, bool *end, bool *nominals, bool *values, bool *has_next,
                                    double *next) {
    handle_events(c);
    *again = *end = *nominals = false, *values = true, *has_next = !T->pulsed, *next = T->v[PULSE_TIME];
    return OK;
}
