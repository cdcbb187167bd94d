/* A board's part in the rounds and steps of a run. */
#include "hierfl_internal.h"

#define ROUND_FILES 3 /* the gateway can return to the last two rounds, and may not know a third */
#define ZERO_SIGN_COUNT 4096u

/* How a ROUND begins: from the present weights, from the last base and a change, or from flash. */
enum { FROM_WEIGHTS = 0, FROM_CHANGE = 1, FROM_FLASH = 2 };

/* The flags of a STEP. */
enum {
    HAS_DECISION = 1,
    HAS_ZERO_SIGNS = 2,
    INVERTS_ZERO_SIGNS = 4,
    WANTS_MEANS = 8,
    FEEDS_BACK = 16
};

typedef struct {
    float factor;
    uint32_t batch;
    uint32_t position; /* of the next sample */
    uint32_t stride;
    size_t turn;
    uint8_t flags;
    uint32_t done;
    float loss;
} step_job;

static size_t count_sign_bytes(const hierfl_model *model) {
    return (model->weight_count + 7) / 8;
}

uint32_t hierfl_compute_checksum(const hierfl_model *model) {
    return hierfl_update_crc(0, model->weights, model->weight_count * sizeof(float));
}

/* Make a stored sample the trainer's: set the model's inputs, and what it should give. */
bool hierfl_load_sample(hierfl_board *board, int side, uint32_t position) {
    hierfl_trainer *trainer = board->trainer;
    hierfl_model *model = &trainer->model;
    const hierfl_samples *samples = board->samples;
    if (!hierfl_read_sample(board, side, position)) {
        return false;
    }
    hierfl_set_inputs(model, samples->values);
    const float *end = samples->values + samples->value_count;
    if (model->task == HIERFL_CLASSIFICATION) {
        trainer->expected_class = (size_t)trainer->classes[(int)end[-1]];
    } else if (model->task == HIERFL_RECONSTRUCTION) {
        memcpy(trainer->expected, model->activations, model->input_count * sizeof(float));
    } else {
        const float *targets = end - model->output_count;
        for (size_t i = 0; i < model->output_count; i++) {
            size_t scaled = model->input_count + i;
            trainer->expected[i] = (targets[i] - model->means[scaled]) / model->deviations[scaled];
        }
    }
    return true;
}

/* Add `amount` to each weight of a range whose sign is 0, and subtract it from the others.
 * One exactly rounded sum for each weight keeps all replicas of the model equal to the bit. */
static void move_weights(hierfl_model *model, const uint8_t *signs, size_t first, size_t end,
                         float amount) {
    for (size_t i = first; i < end; i++) {
        model->weights[i] += hierfl_get_bit(signs, i) ? -amount : amount;
    }
}

hierfl_status hierfl_set_weights(hierfl_board *board) {
    hierfl_model *model = &board->trainer->model;
    hierfl_reader *request = &board->request;
    uint32_t first = hierfl_read_integer(request, 4);
    size_t count = request->left / sizeof(float);
    if (first <= model->weight_count && count <= model->weight_count - first) {
        hierfl_read_floats(request, model->weights + first, count);
    }
    return hierfl_is_read_whole(request) ? HIERFL_OK : hierfl_fail(board, HIERFL_ERROR_FRAME);
}

/* -- ROUND ----------------------------------------------------------------------------------- */

static hierfl_file get_round_file(uint32_t round) {
    return (hierfl_file)(HIERFL_FILE_ROUND_0 + round % ROUND_FILES);
}

static void clear_state(hierfl_trainer *trainer) {
    memset(trainer->state, 0, trainer->model.weight_count * sizeof(float));
    memset(trainer->scales, 0, trainer->scale_count * sizeof(float));
}

/* Move each tensor of the last base by its amount. A damaged base shows in the reply's checksum. */
static void apply_change(hierfl_board *board, hierfl_reader amounts, const uint8_t *signs) {
    hierfl_model *model = &board->trainer->model;
    hierfl_read_file(board, get_round_file(board->trainer->round), 2 * sizeof(uint32_t),
                     model->weights, model->weight_count * sizeof(float));
    size_t first = 0;
    for (size_t layer = 0; layer < model->layer_count; layer++) {
        size_t count = (size_t)model->sizes[layer + 1];
        size_t biases = first + (size_t)model->sizes[layer] * count;
        move_weights(model, signs, first, biases, hierfl_read_float(&amounts));
        move_weights(model, signs, biases, biases + count, hierfl_read_float(&amounts));
        first = biases + count;
    }
}

hierfl_status hierfl_begin_round(hierfl_board *board) {
    hierfl_trainer *trainer = board->trainer;
    hierfl_model *model = &trainer->model;
    hierfl_reader *request = &board->request;
    uint32_t run = hierfl_read_integer(request, 4);
    uint32_t round = hierfl_read_integer(request, 4);
    uint32_t source = hierfl_read_integer(request, 1);
    hierfl_reader amounts = *request;
    const uint8_t *signs = NULL;
    if (source == FROM_CHANGE) {
        hierfl_read_bytes(request, 2 * model->layer_count * sizeof(float));
        signs = hierfl_read_bytes(request, count_sign_bytes(model));
    }
    if (!hierfl_is_read_whole(request) || source > FROM_FLASH) {
        return hierfl_fail(board, HIERFL_ERROR_FRAME);
    }
    if (signs) {
        apply_change(board, amounts, signs);
    }
    uint32_t key[] = {run, round};
    hierfl_part parts[] = {
        {key, sizeof key},
        {model->weights, model->weight_count * sizeof(float)},
        {trainer->state, model->weight_count * sizeof(float)},
        {trainer->scales, trainer->scale_count * sizeof(float)},
    };
    hierfl_file file = get_round_file(round);
    bool is_lost = source == FROM_FLASH &&
                   !(hierfl_read_parts(board, file, parts, 4) && key[0] == run && key[1] == round);
    if (is_lost || round == 1) {
        clear_state(trainer);
    }
    if (source != FROM_FLASH && !hierfl_write_parts(board, file, parts, 4)) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    trainer->round = round;
    return hierfl_reply_checksum(board, hierfl_compute_checksum(model));
}

/* -- STEP and SCALES ------------------------------------------------------------------------- */

/* Set a bit for each negative value; zeros get signs that cancel other devices' signs.
 * Subnormal values count as 0, as some processors make them. */
static void pack_signs(hierfl_trainer *trainer, size_t turn, bool inverts_zero_signs) {
    memset(trainer->signs, 0, count_sign_bytes(&trainer->model));
    for (size_t i = 0; i < trainer->model.weight_count; i++) {
        uint32_t bits = hierfl_get_bits(trainer->state[i]);
        bool is_negative = bits >> 31 != 0;
        if (!(bits & 0x7F800000ul)) {
            size_t position = (turn + i) % ZERO_SIGN_COUNT;
            is_negative = hierfl_get_bit(trainer->zero_signs, position) != inverts_zero_signs;
        }
        trainer->signs[i / 8] |= (uint8_t)(is_negative << (i % 8));
    }
}

/* Leave in the state what the last signs did not convey: error feedback. */
static void subtract_scaled_signs(hierfl_trainer *trainer) {
    const hierfl_model *model = &trainer->model;
    const float *rows = trainer->scales;
    size_t i = 0;
    for (size_t layer = 0; layer < model->layer_count; layer++) {
        size_t width = (size_t)model->sizes[layer];
        size_t count = (size_t)model->sizes[layer + 1];
        const float *columns = rows + count;
        for (size_t unit = 0; unit < count; unit++) {
            for (size_t column = 0; column < width; column++, i++) {
                float scale = rows[unit] * columns[column];
                trainer->state[i] -= hierfl_get_bit(trainer->signs, i) ? -scale : scale;
            }
        }
        float bias_scale = columns[width];
        for (size_t unit = 0; unit < count; unit++, i++) {
            trainer->state[i] -= hierfl_get_bit(trainer->signs, i) ? -bias_scale : bias_scale;
        }
        rows = columns + width + 1;
    }
}

/* Add to zeros, for each layer, the state's mean magnitude in each row, column and the biases. */
static void compute_means(const hierfl_trainer *trainer, float *rows) {
    const hierfl_model *model = &trainer->model;
    const float *state = trainer->state;
    for (size_t layer = 0; layer < model->layer_count; layer++) {
        size_t width = (size_t)model->sizes[layer];
        size_t count = (size_t)model->sizes[layer + 1];
        float row_share = 1 / hierfl_to_float(width);
        float column_share = 1 / hierfl_to_float(count);
        float *columns = rows + count;
        for (size_t unit = 0; unit < count; unit++) {
            for (size_t column = 0; column < width; column++) {
                float magnitude = fabsf(*state++);
                rows[unit] += magnitude * row_share;
                columns[column] += magnitude * column_share;
            }
        }
        for (size_t unit = 0; unit < count; unit++) {
            columns[width] += fabsf(*state++) * column_share;
        }
        rows = columns + width + 1;
    }
}

static bool has_finite_state(const hierfl_trainer *trainer) {
    for (size_t i = 0; i < trainer->model.weight_count; i++) {
        if (!hierfl_is_finite(trainer->state[i])) {
            return false;
        }
    }
    return true;
}

/* Reply with the loss, the checksum of the weights, the signs, and the means if they are wanted. */
static hierfl_status cast_ballot(hierfl_board *board, const step_job *job) {
    hierfl_trainer *trainer = board->trainer;
    float loss = job->loss / hierfl_to_float(job->batch);
    if (!hierfl_is_finite(loss) || !has_finite_state(trainer)) {
        memset(trainer->state, 0, trainer->model.weight_count * sizeof(float));
        return HIERFL_OK; /* the board abstains */
    }
    size_t sign_bytes = count_sign_bytes(&trainer->model);
    size_t mean_count = job->flags & WANTS_MEANS ? trainer->scale_count : 0;
    /* Within the reply, the means would not be aligned. */
    float *means = hierfl_allocate_request_floats(board, mean_count);
    uint8_t *reply = hierfl_allocate_reply(board, 8 + sign_bytes + 4 * (uint32_t)mean_count);
    if (board->lacking_bytes) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    pack_signs(trainer, job->turn, (job->flags & INVERTS_ZERO_SIGNS) != 0);
    if (job->flags & FEEDS_BACK) {
        subtract_scaled_signs(trainer);
    }
    if (mean_count) {
        compute_means(trainer, means);
    }
    uint32_t checksum = hierfl_compute_checksum(&trainer->model);
    memcpy(reply, &loss, 4);
    memcpy(reply + 4, &checksum, 4);
    memcpy(reply + 8, trainer->signs, sign_bytes);
    memcpy(reply + 8 + sign_bytes, means, mean_count * sizeof(float));
    return HIERFL_OK;
}

static hierfl_status add_sample_gradient(hierfl_board *board) {
    step_job *job = (step_job *)board->job;
    if (job->done == job->batch) {
        return cast_ballot(board, job);
    }
    if (!hierfl_load_sample(board, HIERFL_TRAINING, job->position)) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    job->loss += hierfl_compute_loss(board->trainer);
    hierfl_add_gradient(board->trainer, job->factor / hierfl_to_float(job->batch));
    job->position = (job->position + job->stride) % board->samples->side_counts[HIERFL_TRAINING];
    job->done++;
    return HIERFL_WORKING;
}

hierfl_status hierfl_take_step(hierfl_board *board) {
    hierfl_trainer *trainer = board->trainer;
    hierfl_model *model = &trainer->model;
    hierfl_reader *request = &board->request;
    uint32_t sample_count = board->samples->side_counts[HIERFL_TRAINING];
    step_job *job = (step_job *)hierfl_allocate_for_request(board, 1, sizeof *job);
    if (!job) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    float lr = hierfl_read_float(request);
    float decay = hierfl_read_float(request);
    job->factor = hierfl_read_float(request);
    job->batch = hierfl_read_integer(request, 4);
    job->position = hierfl_read_integer(request, 4);
    job->stride = hierfl_read_integer(request, 4);
    job->turn = (size_t)hierfl_read_integer(request, 2);
    job->flags = (uint8_t)hierfl_read_integer(request, 1);
    const uint8_t *decision =
        job->flags & HAS_DECISION ? hierfl_read_bytes(request, count_sign_bytes(model)) : NULL;
    const uint8_t *zero_signs =
        job->flags & HAS_ZERO_SIGNS ? hierfl_read_bytes(request, ZERO_SIGN_COUNT / 8) : NULL;
    if (!hierfl_is_read_whole(request) || job->batch > sample_count) {
        return hierfl_fail(board, HIERFL_ERROR_FRAME);
    }
    if (decision) {
        move_weights(model, decision, 0, model->weight_count, -lr);
    }
    if (zero_signs) {
        memcpy(trainer->zero_signs, zero_signs, ZERO_SIGN_COUNT / 8);
    }
    if (!job->batch) {
        return HIERFL_OK;
    }
    if (decay != 1) {
        for (size_t i = 0; i < model->weight_count; i++) {
            trainer->state[i] *= decay;
        }
    }
    job->position %= sample_count;
    job->stride %= sample_count;
    board->job = job;
    board->work = add_sample_gradient;
    return HIERFL_WORKING;
}

/* Keep the scales of a round, and feed back the error of its first ballot. */
hierfl_status hierfl_set_scales(hierfl_board *board) {
    hierfl_trainer *trainer = board->trainer;
    hierfl_read_floats(&board->request, trainer->scales, trainer->scale_count);
    if (!hierfl_is_read_whole(&board->request)) {
        return hierfl_fail(board, HIERFL_ERROR_FRAME);
    }
    subtract_scaled_signs(trainer);
    return HIERFL_OK;
}
