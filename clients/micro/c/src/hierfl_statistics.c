/* Statistics of windows and of samples, computed so that single precision suffices. */
#include "hierfl_internal.h"

/* Write the mean, deviation, minimum, maximum and mean change of a series of at least 2 values. */
void hierfl_compute_statistics(const float *series, size_t count, float *statistics) {
    float first = series[0]; /* sums would lose small changes beside a large offset */
    float minimum = first;
    float maximum = first;
    float total = 0;
    float changes = 0;
    for (size_t i = 1; i < count; i++) {
        total += series[i] - first;
        changes += fabsf(series[i] - series[i - 1]);
        minimum = series[i] < minimum ? series[i] : minimum;
        maximum = series[i] > maximum ? series[i] : maximum;
    }
    float mean = total / hierfl_to_float(count);
    float squares = 0;
    for (size_t i = 0; i < count; i++) {
        float deviation = series[i] - first - mean;
        squares += deviation * deviation;
    }
    statistics[0] = first + mean;
    statistics[1] = sqrtf(squares / hierfl_to_float(count));
    statistics[2] = minimum;
    statistics[3] = maximum;
    statistics[4] = changes / hierfl_to_float(count - 1);
}

void hierfl_add_to_moments(hierfl_moments *moments, const float *values) {
    for (size_t i = 0; i < moments->width; i++) {
        if (isnan(values[i])) {
            continue;
        }
        if (++moments->counts[i] == 1) {
            moments->origins[i] = values[i];
        }
        float count = hierfl_to_float(moments->counts[i]);
        float delta = values[i] - moments->origins[i] - moments->means[i];
        moments->means[i] += delta / count;
        moments->squares[i] += delta * delta * (1 - 1 / count);
    }
}

void hierfl_finish_moments(hierfl_moments *moments) {
    for (size_t i = 0; i < moments->width; i++) {
        moments->means[i] += moments->origins[i];
    }
}
