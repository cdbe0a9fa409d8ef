/*
 * What updates go by: the pieces of all ranks, and the plan that comes of them. See update.h.
 */
#include "daemon/core/model/update/update.h"

#include <errno.h>
#include <stdlib.h>

#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"

int update_init(struct update *update, uint32_t tensor_count)
{
	*update = (struct update){
		.version_next = 1,
		.results = calloc(tensor_count, sizeof *update->results),
		.results_next = calloc(tensor_count, sizeof *update->results_next),
		.kept = calloc(tensor_count, sizeof *update->kept),
	};
	return update->results && update->results_next && update->kept ? norms_init(&update->norms, tensor_count) : -ENOMEM;
}

void update_finish(struct update *update)
{
	enclosure_clear(&update->enclosure);
	apply_finish(&update->apply);
	plan_destroy(update->plan);
	norms_finish(&update->norms);
	free(update->kept);
	free(update->results);
	free(update->results_next);
	*update = (struct update){ 0 };
}

void update_take_norms(struct update *update, const double *value_squares, uint32_t tensor_count)
{
	for (uint32_t t = 0; t < tensor_count; t++)
		update->results[t].value_squares = value_squares[t];
}

void update_continue(struct update *update, uint64_t version)
{
	if (update->version_next <= version)
		update->version_next = version + 1;
}

/*
 * The pieces of all ranks, with a candidate in the place of one of them; NULL entries where a rank has not registered.
 * Free with free().
 */
static const struct manifest **pieces_collect(const struct model *model, uint32_t rank,
                                              const struct manifest *candidate, bool *ret_complete)
{
	const struct manifest **pieces = calloc(model->world, sizeof *pieces);

	*ret_complete = true;
	for (uint32_t r = 0; pieces && r < model->world; r++) {
		pieces[r] = r == rank ? candidate : model->ranks[r].stages.pieces;
		*ret_complete = *ret_complete && pieces[r] != NULL;
	}
	return pieces;
}

int update_check_pieces(const struct model *model, uint32_t rank, const struct manifest *candidate,
                       struct reason *reason)
{
	bool complete;
	const struct manifest **pieces = pieces_collect(model, rank, candidate, &complete);
	int code = pieces ? 0 : -ENOMEM;

	if (!code && complete)
		code = manifest_tiling_check(pieces, model->world, reason);
	free(pieces);
	return code;
}

static int plan_make(struct model *model, const struct geometry *geometry, const struct manifest *const *pieces,
                     struct reason *reason)
{
	struct plan *plan;
	struct apply apply;
	int code;

	code = plan_create(geometry, pieces, model->world, &plan, reason);
	if (code)
		return code;
	code = apply_init(&apply, plan);
	if (code) {
		plan_destroy(plan);
		return code;
	}
	apply_finish(&model->update.apply);
	plan_destroy(model->update.plan);
	model->update.plan = plan;
	model->update.apply = apply;
	model->update.apply.owner = model;
	return 0;
}

int update_replan(struct model *model, const struct geometry *geometry, struct reason *reason)
{
	bool complete;
	const struct manifest **pieces = pieces_collect(model, UINT32_MAX, NULL, &complete);
	int code = pieces ? 0 : -ENOMEM;

	if (!code && complete)
		code = plan_make(model, geometry, pieces, reason);
	free(pieces);
	return code;
}

void update_forget_pieces(struct model *model, uint32_t rank, const struct host *host)
{
	segments_stage_drop(model, rank, host);
	segments_take_pieces(&model->ranks[rank], NULL);
	apply_finish(&model->update.apply);
	plan_destroy(model->update.plan);
	model->update.plan = NULL;
}

int update_take_pieces(struct model *model, uint32_t rank, struct manifest *candidate, struct reason *reason)
{
	bool complete;
	const struct manifest **pieces = pieces_collect(model, rank, candidate, &complete);
	int code = pieces ? 0 : -ENOMEM;

	if (!code && complete)
		code = plan_make(model, model->geometry, pieces, reason);
	free(pieces);
	if (code) {
		manifest_destroy(candidate);
		return code;
	}
	segments_take_pieces(&model->ranks[rank], candidate);
	return 0;
}
