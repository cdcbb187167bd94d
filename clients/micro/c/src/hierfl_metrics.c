/* Measures the model on the board's samples, one in each poll. Sums grow in the reply itself. */
#include "hierfl_internal.h"

#define MAX_SCORES 256

typedef struct {
    uint32_t position;
    float *sums; /* the reply: the loss, and then the confusion matrix or the vectors */
    hierfl_moments moments;
} evaluation_job;

typedef struct {
    uint32_t position;
    float *sums; /* the reply: the loss, the means and the products */
    float *origins;
    float *deltas;
} measurement_job;

typedef struct {
    uint32_t position;
    int side;
    uint32_t step;
    size_t count;
    float *highest; /* the reply, descending; no score is below 0 */
    float *alarm;
    size_t alarm_count;
} scoring_job;

static float *allocate_float_reply(hierfl_board *board, uint32_t count) {
    return (float *)(void *)hierfl_allocate_reply(board, 4 * count);
}

static hierfl_status begin_job(hierfl_board *board, void *job, hierfl_work work) {
    board->job = job;
    board->work = work;
    return board->lacking_bytes ? hierfl_fail(board, HIERFL_ERROR_MEMORY) : HIERFL_WORKING;
}

/* -- EVALUATE -------------------------------------------------------------------------------- */

static hierfl_status evaluate_sample(hierfl_board *board) {
    evaluation_job *job = (evaluation_job *)board->job;
    hierfl_trainer *trainer = board->trainer;
    const hierfl_model *model = &trainer->model;
    size_t width = model->output_count;
    if (job->position == board->samples->side_counts[HIERFL_HELD_OUT]) {
        hierfl_finish_moments(&job->moments);
        return HIERFL_OK;
    }
    if (!hierfl_load_sample(board, HIERFL_HELD_OUT, job->position++)) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    job->sums[0] += hierfl_compute_loss(trainer);
    float *sums = job->sums + 1;
    if (model->task == HIERFL_CLASSIFICATION) {
        sums[width * trainer->expected_class + hierfl_find_largest_output(model)] += 1;
        return HIERFL_WORKING;
    }
    for (size_t i = 0; i < width; i++) {
        float error = model->outputs[i] - trainer->expected[i];
        sums[i] += error * error;
        sums[width + i] += fabsf(error);
        sums[2 * width + i] += fabsf(trainer->expected[i]);
    }
    hierfl_add_to_moments(&job->moments, trainer->expected);
    return HIERFL_WORKING;
}

hierfl_status hierfl_evaluate(hierfl_board *board) {
    const hierfl_model *model = &board->trainer->model;
    uint32_t width = (uint32_t)model->output_count;
    bool has_classes = model->task == HIERFL_CLASSIFICATION;
    evaluation_job *job = (evaluation_job *)hierfl_allocate_for_request(board, 1, sizeof *job);
    float *sums = allocate_float_reply(board, 1 + width * (has_classes ? width : 5));
    if (board->lacking_bytes) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    job->sums = sums;
    if (!has_classes) {
        job->moments.width = model->output_count;
        job->moments.counts = (uint32_t *)hierfl_allocate_for_request(board, width, 4);
        job->moments.origins = hierfl_allocate_request_floats(board, width);
        job->moments.means = sums + 1 + 3 * width;
        job->moments.squares = sums + 1 + 4 * width;
    }
    return begin_job(board, job, evaluate_sample);
}

/* -- MEASURE --------------------------------------------------------------------------------- */

/* Welford's method for covariances, relative to the first sample as in `hierfl_moments`. */
static hierfl_status measure_sample(hierfl_board *board) {
    measurement_job *job = (measurement_job *)board->job;
    const float *inputs = board->trainer->model.activations;
    size_t width = board->trainer->model.input_count;
    float *means = job->sums + 1;
    float *products = means + width;
    if (job->position == board->samples->side_counts[HIERFL_TRAINING]) {
        job->sums[0] /= hierfl_to_float(job->position);
        for (size_t i = 0; i < width; i++) {
            means[i] += job->origins[i];
        }
        return HIERFL_OK;
    }
    if (!hierfl_load_sample(board, HIERFL_TRAINING, job->position)) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    if (!job->position++) {
        memcpy(job->origins, inputs, width * sizeof(float));
    }
    job->sums[0] += hierfl_compute_loss(board->trainer);
    float share = 1 / hierfl_to_float(job->position);
    for (size_t i = 0; i < width; i++) {
        job->deltas[i] = inputs[i] - job->origins[i] - means[i];
        means[i] += share * job->deltas[i];
        float weighted = (1 - share) * job->deltas[i];
        for (size_t j = 0; j <= i; j++) {
            *products++ += weighted * job->deltas[j];
        }
    }
    return HIERFL_WORKING;
}

hierfl_status hierfl_measure_inputs(hierfl_board *board) {
    uint32_t width = (uint32_t)board->trainer->model.input_count;
    measurement_job *job = (measurement_job *)hierfl_allocate_for_request(board, 1, sizeof *job);
    if (job) {
        job->sums = allocate_float_reply(board, 1 + width + width * (width + 1) / 2);
        job->origins = hierfl_allocate_request_floats(board, width);
        job->deltas = hierfl_allocate_request_floats(board, width);
    }
    return begin_job(board, job, measure_sample);
}

/* -- SCORE ----------------------------------------------------------------------------------- */

static hierfl_status score_sample(hierfl_board *board) {
    scoring_job *job = (scoring_job *)board->job;
    uint32_t left = board->samples->side_counts[job->side] - job->position;
    if (!left) {
        return HIERFL_OK;
    }
    if (!hierfl_load_sample(board, job->side, job->position)) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    job->position += job->step < left ? job->step : left;
    float score = hierfl_compute_score(&board->trainer->model, job->alarm, job->alarm_count);
    size_t place = job->count - 1;
    if (score > job->highest[place]) {
        for (; place && score > job->highest[place - 1]; place--) {
            job->highest[place] = job->highest[place - 1];
        }
        job->highest[place] = score;
    }
    return HIERFL_WORKING;
}

hierfl_status hierfl_find_highest_scores(hierfl_board *board) {
    hierfl_reader *request = &board->request;
    int side = hierfl_read_integer(request, 1) ? HIERFL_HELD_OUT : HIERFL_TRAINING;
    uint32_t count = hierfl_read_integer(request, 2);
    uint32_t step = hierfl_read_integer(request, 4);
    if (!count || count > MAX_SCORES || !step || !request->left ||
        !hierfl_is_alarm_size(&board->trainer->model, (uint32_t)request->left)) {
        return hierfl_fail(board, HIERFL_ERROR_FRAME);
    }
    scoring_job *job = (scoring_job *)hierfl_allocate_for_request(board, 1, sizeof *job);
    if (job) {
        job->side = side;
        job->step = step;
        job->count = (size_t)count;
        job->highest = allocate_float_reply(board, count);
        job->alarm_count = request->left / sizeof(float);
        job->alarm = hierfl_allocate_request_floats(board, job->alarm_count);
    }
    if (!board->lacking_bytes) {
        hierfl_read_floats(request, job->alarm, job->alarm_count);
    }
    return begin_job(board, job, score_sample);
}
