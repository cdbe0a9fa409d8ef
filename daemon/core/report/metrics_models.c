/*
 * Tables of what is shown of models and profiles. See metrics.h.
 */
#include "daemon/core/report/metrics_models.h"

#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/viewer.h"
#include "daemon/core/model/ranks/seal.h"
#include "daemon/core/report/report_scores.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/checkpoint.h"

struct model_metric {
	enum metric_kind kind;
	const char *name, *unit, *help; /* the unit is the name's end; "": none */
	/* False: the model has no such value. */
	bool (*value)(const struct service *service, const struct model *model, double *ret_value);
};

struct profile_metric {
	const char *name, *unit, *help;
	bool (*value)(const struct model *model, uint32_t profile, const struct slot_profile *facts, double *ret_value);
};

uint64_t metrics_models_count(const struct service *service, const struct viewer *viewer)
{
	uint64_t count = 0;

	LIST_EACH (model, &service->models, link)
		count += viewer_lists(viewer, model);
	return count;
}

/* ---- models ------------------------------------------------------------------------------------------------------ */

#define MODEL_VALUE(what)                                                                                              \
	static bool what(const struct service *service, const struct model *model, double *ret_value)

MODEL_VALUE(step)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	(void)service;
	*ret_value = newest ? (double)newest->step : 0;
	return newest != NULL;
}

MODEL_VALUE(version)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	(void)service;
	*ret_value = newest ? (double)newest->version : 0;
	return true;
}

MODEL_VALUE(updates)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	(void)service;
	*ret_value = newest ? (double)newest->updates : 0;
	return true;
}

MODEL_VALUE(published)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	(void)service;
	*ret_value = newest ? (double)newest->published_us / 1e6 : 0;
	return newest != NULL;
}

MODEL_VALUE(lag)
{
	(void)service;
	*ret_value = model_lag(model);
	return true;
}

MODEL_VALUE(memory)
{
	(void)service;
	*ret_value = (double)segments_bytes(model);
	return true;
}

MODEL_VALUE(payload)
{
	(void)service;
	*ret_value = (double)model->payload_bytes;
	return true;
}

MODEL_VALUE(tensors)
{
	(void)service;
	*ret_value = model->manifest->tensor_count;
	return true;
}

MODEL_VALUE(ranks)
{
	(void)service;
	*ret_value = model->world;
	return true;
}

MODEL_VALUE(ranks_attached)
{
	uint64_t count = 0;

	(void)service;
	for (uint32_t r = 0; model_has_memory(model) && r < model->world; r++)
		count += model->ranks[r].trainer.attached_peer != 0;
	*ret_value = (double)count;
	return true;
}

MODEL_VALUE(refused)
{
	(void)service;
	*ret_value = (double)model_refused_count(model);
	return true;
}

MODEL_VALUE(lost)
{
	(void)service;
	*ret_value = (double)model->facts.lost;
	return true;
}

MODEL_VALUE(coalesced)
{
	uint64_t count = 0;

	(void)service;
	for (uint32_t r = 0; model_has_memory(model) && r < model->world; r++)
		count += seal_counted(&model->segments.records[r].coalesced);
	*ret_value = (double)count;
	return true;
}

MODEL_VALUE(leases)
{
	(void)service;
	*ret_value = model->versions.lease_count;
	return true;
}

MODEL_VALUE(checkpoint_step)
{
	*ret_value = (double)model->checkpoint.step;
	return checkpoint_possible(service) && model->checkpoint.version > 0;
}

MODEL_VALUE(checkpoint_time)
{
	*ret_value = (double)model->checkpoint.wall_us / 1e6;
	return checkpoint_possible(service) && model->checkpoint.wall_us > 0;
}

MODEL_VALUE(checkpoint_failures)
{
	*ret_value = model->checkpoint.failure_count;
	return checkpoint_possible(service);
}

static const struct model_metric model_metrics[] = {
	{ GAUGE, "emad_model_step", "", "step of the newest version", step },
	{ GAUGE, "emad_model_version", "", "number of the newest version", version },
	{ GAUGE, "emad_model_updates", "", "updates of the newest version", updates },
	{ GAUGE, "emad_model_published_timestamp_seconds", "seconds",
	  "when the newest version was published, since 1970", published },
	{ GAUGE, "emad_model_lag_snapshots", "snapshots",
	  "pushes accepted but not averaged, of the rank that has most", lag },
	{ GAUGE, "emad_model_memory_bytes", "bytes", "shared memory of the model", memory },
	{ GAUGE, "emad_model_snapshot_bytes", "bytes", "weights of one push, all ranks together", payload },
	{ GAUGE, "emad_model_tensors", "", "tensors of the model", tensors },
	{ GAUGE, "emad_model_ranks", "", "ranks that push the model", ranks },
	{ GAUGE, "emad_model_ranks_attached", "", "ranks whose trainer is connected", ranks_attached },
	{ COUNTER, "emad_model_refused", "", "pushes of the model that were refused", refused },
	{ COUNTER, "emad_model_lost", "", "updates that the model's trainer has lost or skipped", lost },
	{ COUNTER, "emad_model_coalesced", "", "pushes of the model that were superseded by a newer one", coalesced },
	{ GAUGE, "emad_model_leases", "", "versions that readers, downloads and the daemon itself hold, each by itself",
	  leases },
	{ GAUGE, "emad_model_checkpoint_step", "", "step of the newest checkpoint on disk", checkpoint_step },
	{ GAUGE, "emad_model_checkpoint_timestamp_seconds", "seconds",
	  "when the newest checkpoint was written, since 1970; none for one of before the start", checkpoint_time },
	{ GAUGE, "emad_model_checkpoint_failures", "", "failures to write a checkpoint since one was written",
	  checkpoint_failures },
};

static void model_metric_write(struct exposition *page, const struct service *service, const struct model_metric *metric)
{
	double value;

	exposition_family(page, metric->kind, metric->name, metric->unit, metric->help);
	LIST_EACH (model, &service->models, link)
		if (viewer_lists(page->viewer, model) && metric->value(service, model, &value))
			exposition_sample(page, model->name, NULL, NULL, value);
}

/* How many stages of a model are in each state. */
static void stages_write(struct exposition *page, const struct service *service)
{
	static const char *const states[] = { "free", "ready", "applying", "unused" };

	exposition_family(page, GAUGE, "emad_model_stages", "", "stages for pushes, of all ranks, by state; unused: without memory");
	LIST_EACH (model, &service->models, link) {
		uint64_t counts[4] = { 0 };

		if (!viewer_lists(page->viewer, model) || !model_is_available(model))
			continue;
		for (uint32_t r = 0; r < model->world; r++)
			for (uint32_t i = 0; i < model->stage_count; i++)
				counts[segments_stage_state(model, r, i)]++;
		for (int state = 0; state < 4; state++)
			exposition_sample(page, model->name, "state", states[state], (double)counts[state]);
	}
}

/* How many slots of a model are in each state. */
static void slots_write(struct exposition *page, const struct service *service)
{
	static const char *const states[] = { "current", "writing", "kept", "free", "unused" };

	exposition_family(page, GAUGE, "emad_model_slots", "",
	                  "slots for versions by state; kept: the version is in use; unused: without memory");
	LIST_EACH (model, &service->models, link) {
		uint64_t counts[5] = { 0 };

		if (!viewer_lists(page->viewer, model) || !model_is_available(model))
			continue;
		for (uint32_t i = 0; i < model->versions.slot_count; i++) {
			bool is_current = (int32_t)i == model->versions.current;
			bool is_writing = (int32_t)i == model->versions.writing;
			bool is_kept = versions_lease_count(&model->versions, i) > 0;

			bool is_unused = model->versions.hollow >> i & 1;

			if (!model->versions.slots[i])
				continue;
			counts[is_current ? 0 : is_writing ? 1 : is_kept ? 2 : is_unused ? 4 : 3]++;
		}
		for (int state = 0; state < 5; state++)
			exposition_sample(page, model->name, "state", states[state], (double)counts[state]);
	}
}

/* Where the inference engines are, as the publisher of the averages says. */
static void engines_write(struct exposition *page, const struct service *service)
{
	for (int what = 0; what < 2; what++) {
		if (what == 0)
			exposition_family(page, GAUGE, "emad_engine_step", "", "step of the EMA that an inference engine has loaded");
		else
			exposition_family(page, GAUGE, "emad_engine_lag_steps", "steps", "steps from there to the newest version");
		LIST_EACH (model, &service->models, link) {
			for (uint32_t i = 0; viewer_lists(page->viewer, model) && i < model->engines.count; i++) {
				const struct engine *engine = &model->engines.items[i];

				if (engine->has_step)
					exposition_sample(page, model->name, "engine", engine->name,
					                  (double)(what == 0 ? engine->step : model_engine_lag(model, engine)));
			}
		}
	}
}

/* ---- profiles ---------------------------------------------------------------------------------------------------- */

#define PROFILE_VALUE(what)                                                                                            \
	static bool what(const struct model *model, uint32_t profile, const struct slot_profile *facts,                \
	                 double *ret_value)

PROFILE_VALUE(profile_updates)
{
	(void)model;
	(void)profile;
	*ret_value = facts ? (double)facts->updates : 0;
	return true;
}

PROFILE_VALUE(decay)
{
	(void)model;
	(void)profile;
	*ret_value = facts ? facts->decay : 0;
	return facts != NULL;
}

PROFILE_VALUE(drift)
{
	(void)model;
	(void)profile;
	*ret_value = facts ? facts->drift : 0;
	return facts != NULL;
}

PROFILE_VALUE(value_norm)
{
	(void)model;
	(void)profile;
	*ret_value = facts ? facts->value_norm : 0;
	return facts != NULL;
}

PROFILE_VALUE(nonfinite)
{
	(void)model;
	(void)profile;
	*ret_value = facts ? (double)facts->nonfinite : 0;
	return facts != NULL;
}

PROFILE_VALUE(image)
{
	(void)facts;
	*ret_value = (double)model->geometry->images[profile]->image_bytes;
	return true;
}

PROFILE_VALUE(kept_step)
{
	const struct snapshot_profile *kept = on_disk_snapshots(model, model->geometry->profiles[profile].name);

	(void)facts;
	*ret_value = kept ? (double)kept->step : 0;
	return kept && kept->has_step;
}

static const struct profile_metric profile_metrics[] = {
	{ "emad_profile_updates", "", "updates since the start of the EMA", profile_updates },
	{ "emad_profile_decay", "", "decay of the latest update", decay },
	{ "emad_profile_drift", "",
	  "distance of the latest push from the EMA before it, over the averaged parameters", drift },
	{ "emad_profile_value_norm", "", "norm of the latest push, over the averaged parameters", value_norm },
	{ "emad_profile_nonfinite_tensors", "tensors", "tensors whose EMA holds NaN or infinity", nonfinite },
	{ "emad_profile_image_bytes", "bytes", "size of the EMA as a file", image },
	{ "emad_profile_snapshot_step", "", "step of the newest EMA kept on disk", kept_step },
};

static void profile_metric_write(struct exposition *page, const struct service *service, const struct profile_metric *metric)
{
	double value;

	exposition_family(page, GAUGE, metric->name, metric->unit, metric->help);
	LIST_EACH (model, &service->models, link)
		for (uint32_t p = 0; viewer_lists(page->viewer, model) && p < model->geometry->profile_count; p++)
			if (metric->value(model, p, model_newest_facts(model, p), &value))
				exposition_sample(page, model->name, "profile", model->geometry->profiles[p].name, value);
}

void metrics_models_write(struct exposition *page, const struct service *service)
{
	for (size_t i = 0; i < sizeof model_metrics / sizeof model_metrics[0]; i++)
		model_metric_write(page, service, &model_metrics[i]);
	stages_write(page, service);
	slots_write(page, service);
	engines_write(page, service);
	metrics_scores_write(page, service);
	for (size_t i = 0; i < sizeof profile_metrics / sizeof profile_metrics[0]; i++)
		profile_metric_write(page, service, &profile_metrics[i]);
}
