/* The mathematics of a model: its outputs, its loss and gradient, and the score of an alarm. */
#include "hierfl_internal.h"

#define MAX_SCORED_INPUT 1e15f /* larger ones would overflow */

/* Standardize a sample's values into the inputs. A missing value stands for the mean. */
void hierfl_set_inputs(hierfl_model *model, const float *values) {
    for (size_t i = 0; i < model->input_count; i++) {
        int position = model->positions[i];
        float value = position >= 0 ? values[position] : isnan(values[-1 - position]) ? 1.0f : 0.0f;
        model->activations[i] = isnan(value) ? 0 : (value - model->means[i]) / model->deviations[i];
    }
}

void hierfl_compute_outputs(hierfl_model *model) {
    const float *weights = model->weights;
    float *inputs = model->activations;
    for (size_t layer = 0; layer < model->layer_count; layer++) {
        size_t width = (size_t)model->sizes[layer];
        size_t count = (size_t)model->sizes[layer + 1];
        const float *biases = weights + width * count;
        float *outputs = inputs + width;
        bool is_hidden = layer + 1 < model->layer_count;
        for (size_t unit = 0; unit < count; unit++) {
            float total = biases[unit];
            for (size_t i = 0; i < width; i++) {
                total += *weights++ * inputs[i];
            }
            outputs[unit] = is_hidden && total < 0 ? 0 : total;
        }
        weights += count;
        inputs = outputs;
    }
}

size_t hierfl_find_largest_output(const hierfl_model *model) {
    size_t largest = 0;
    for (size_t i = 1; i < model->output_count; i++) {
        if (model->outputs[i] > model->outputs[largest]) {
            largest = i;
        }
    }
    return largest;
}

static float compute_squared_error(const hierfl_model *model, const float *expected) {
    float total = 0;
    for (size_t i = 0; i < model->output_count; i++) {
        float error = model->outputs[i] - expected[i];
        total += error * error;
    }
    return total / hierfl_to_float(model->output_count);
}

static float compute_cross_entropy(const hierfl_model *model, size_t expected, float *deltas) {
    float largest = model->outputs[hierfl_find_largest_output(model)]; /* keeps the powers finite */
    float weight = model->class_weights ? model->class_weights[expected] : 1;
    float total = 0;
    for (size_t i = 0; i < model->output_count; i++) {
        deltas[i] = expf(model->outputs[i] - largest);
        total += deltas[i];
    }
    for (size_t i = 0; i < model->output_count; i++) {
        deltas[i] = weight * (deltas[i] / total - (i == expected ? 1.0f : 0.0f));
    }
    return weight * (logf(total) + (largest - model->outputs[expected]));
}

/* Return the loaded sample's loss, and leave its derivatives by the outputs in `deltas`. */
float hierfl_compute_loss(hierfl_trainer *trainer) {
    hierfl_model *model = &trainer->model;
    float *deltas = trainer->deltas + model->unit_count - model->output_count;
    hierfl_compute_outputs(model);
    if (model->task == HIERFL_CLASSIFICATION) {
        return compute_cross_entropy(model, trainer->expected_class, deltas);
    }
    float share = 2 / hierfl_to_float(model->output_count);
    for (size_t i = 0; i < model->output_count; i++) {
        deltas[i] = share * (model->outputs[i] - trainer->expected[i]);
    }
    return compute_squared_error(model, trainer->expected);
}

static void add_multiple(float *sums, float factor, const float *values, size_t count) {
    for (size_t i = 0; i < count; i++) {
        sums[i] += factor * values[i];
    }
}

/* Add `factor` times the gradient of the last loss to the state, by backpropagation. */
void hierfl_add_gradient(hierfl_trainer *trainer, float factor) {
    const hierfl_model *model = &trainer->model;
    size_t first_weight = model->weight_count;
    size_t first_input = model->unit_count - model->output_count;
    for (size_t layer = model->layer_count; layer--;) {
        size_t width = (size_t)model->sizes[layer];
        size_t count = (size_t)model->sizes[layer + 1];
        first_weight -= (width + 1) * count;
        first_input -= width;
        const float *weights = model->weights + first_weight;
        const float *inputs = model->activations + first_input;
        float *sums = trainer->state + first_weight;
        float *input_deltas = trainer->deltas + first_input;
        const float *deltas = input_deltas + width;
        memset(input_deltas, 0, width * sizeof(float));
        for (size_t unit = 0; unit < count; unit++) {
            /* ReLU passes no gradient through a unit that is off, as about half of them are. */
            if (layer + 1 < model->layer_count && inputs[width + unit] <= 0) {
                continue;
            }
            sums[width * count + unit] += factor * deltas[unit];
            add_multiple(sums + width * unit, factor * deltas[unit], inputs, width);
            if (layer) {
                add_multiple(input_deltas, deltas[unit], weights + width * unit, width);
            }
        }
    }
}

/* Return whether so many bytes are no alarm, or one for this model. */
bool hierfl_is_alarm_size(const hierfl_model *model, uint32_t size) {
    uint32_t width = (uint32_t)model->input_count;
    bool is_alarm = size == 4 * 2 || size == 4 * (2 + width + width * (width + 1) / 2);
    return !size || (is_alarm && model->task == HIERFL_RECONSTRUCTION);
}

/* Return the error of the inputs' reconstruction, plus their distance from the usual ones.
 * An alarm is a threshold, the error's factor, and perhaps means and a lower triangle. */
float hierfl_compute_score(hierfl_model *model, const float *alarm, size_t alarm_count) {
    float *inputs = model->activations;
    for (size_t i = 0; i < model->input_count; i++) {
        if (fabsf(inputs[i]) > MAX_SCORED_INPUT) {
            inputs[i] = inputs[i] < 0 ? -MAX_SCORED_INPUT : MAX_SCORED_INPUT;
        }
    }
    hierfl_compute_outputs(model);
    float score = (alarm_count ? alarm[1] : 1) * compute_squared_error(model, inputs);
    if (alarm_count > 2) {
        const float *means = alarm + 2;
        const float *triangle = means + model->input_count;
        for (size_t i = 0; i < model->input_count; i++) {
            float whitened = 0;
            for (size_t j = 0; j <= i; j++) {
                whitened += *triangle++ * (inputs[j] - means[j]);
            }
            score += whitened * whitened;
        }
    }
    return score;
}
