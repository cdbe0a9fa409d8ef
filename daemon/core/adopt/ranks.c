/*
 * Takes over the records and stages of a model's ranks. See ranks.h.
 */
#include "daemon/core/adopt/ranks.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/attributes.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/ranks/seal.h"
#include "daemon/core/state/service_state.h"

/* ---- stages ------------------------------------------------------------------------------------------------------ */

/*
 * Reads the list of a rank's pieces. The trainer may be writing there this very moment, so this looks at a copy.
 * STATUS_ECORRUPT with a sentence, -ENOMEM.
 */
static int pieces_read(const struct memory *segment, const struct rank_record *record, struct manifest **ret_pieces,
                       struct reason *reason)
{
	uint64_t bytes = record->pieces_bytes;
	uint8_t *copy;
	int code;

	if (bytes == 0 || bytes > segment->bytes || layout_page_round(bytes) > segment->bytes)
		return reason_set(reason, STATUS_ECORRUPT, "its pieces are %" PRIu64 " bytes, and its stages have %" PRIu64, bytes,
		                  segment->bytes);
	copy = malloc(bytes);
	if (!copy)
		return -ENOMEM;
	memcpy(copy, segment->base + segment->bytes - layout_page_round(bytes), bytes);
	if (layout_checksum(copy, bytes) == record->pieces_checksum)
		code = manifest_decode(copy, bytes, ret_pieces, reason);
	else
		code = reason_set(reason, STATUS_ECORRUPT, "the list of its pieces was overwritten");
	free(copy);
	return code;
}

/* Which stages have memory: the first ones, and all that hold something. STATUS_ECORRUPT with a sentence. */
static int stages_count(const struct model *model, const struct rank_record *record, const struct memory *segment,
                        uint64_t stride, uint32_t *ret_count, struct reason *reason)
{
	uint64_t hollow_count = segment->hole_bytes > 0 ? (segment->hole_bytes + stride - 1) / stride : 0;

	if (hollow_count >= model->stage_count)
		return leftovers_hole(segment, reason);
	*ret_count = model->stage_count - (uint32_t)hollow_count;
	for (uint32_t i = *ret_count; i < model->stage_count; i++)
		if (stage_state(&record->stages[i]) != STAGE_FREE)
			return leftovers_hole(segment, reason);
	return 0;
}

/* Takes a rank's stages and the list of its pieces. If this fails, the rank must register anew. */
static int stage_take(const struct service *service, const struct leftovers *leftovers, struct model *model,
                      uint32_t rank, struct reason *reason)
{
	const struct rank_record *record = &model->segments.records[rank];
	const struct memory *segment = leftovers_find(leftovers, record->stage_segment, SEGMENT_STAGE, reason);
	struct rank *at = &model->ranks[rank];
	struct manifest *manifest;
	uint64_t stride, bytes, needed;
	struct memory memory;
	uint32_t count = 0;
	int code;

	if (!segment)
		return STATUS_ECORRUPT;
	if (leftovers_header(segment)->model != model->id || leftovers_header(segment)->index != rank)
		return reason_set(reason, STATUS_ECORRUPT, "segment %016" PRIx64 " is not that of its stages",
		                  segment->segment);
	code = pieces_read(segment, record, &manifest, reason);
	if (code)
		return code;
	bytes = segment->bytes - layout_page_round(record->pieces_bytes);
	if (layout_stage_bytes(manifest->stage_bytes, model->stage_count, &stride, &needed) != 0 || needed != bytes)
		code = reason_set(reason, STATUS_ECORRUPT, "its stages have %" PRIu64 " bytes, and not what its pieces need",
		                  bytes);
	if (!code)
		code = manifest_compare(manifest, model->manifest, reason);
	if (!code)
		code = stages_count(model, record, segment, stride, &count, reason);
	if (code) {
		manifest_destroy(manifest);
		return code;
	}
	memory = leftovers_take(segment);
	if (memory.hole_bytes > 0) {
		holes_stages(manifest->stage_bytes, count, model->stage_count, &memory);
		service->host.memory_hollow(service->host.context, &memory);
	}
	segments_take_stages(at, manifest, &memory, count);
	at->growth.more_bytes = model->grows ? (count - 1) * stride : 0;
	/* The rank's trainer comes back and attaches again, or somebody else takes the rank. */
	trainer_await(&at->trainer);
	return 0;
}

/* Reads what was pushed beside a snapshot's values. Damaged metadata are left out. */
static int enclosure_read(struct service *service, struct model *model, uint32_t rank, uint32_t stage)
{
	const struct stage_record *record = &model->segments.records[rank].stages[stage];
	struct enclosure enclosure = { .seeds = record->seeds != 0 };
	const char *metadata = (const char *)model->segments.head_memory.base + layout_metadata_offset(model->world, stage);
	bool has_metadata = rank == 0 && record->metadata_bytes > 0 && record->metadata_bytes <= METADATA_BYTES_MAX;
	int code = 0;

	memcpy(enclosure.profile, record->profile, sizeof record->profile);
	if (enclosure.seeds) {
		enclosure.updates = record->updates;
		enclosure.calls = record->calls;
		enclosure.refinement = (struct refinement){ (uint8_t)(record->seeds >> 8), (uint8_t)(record->seeds >> 16) };
	} else {
		memcpy(&enclosure.weight, &record->updates, sizeof enclosure.weight);
	}
	if (has_metadata && layout_checksum(metadata, record->metadata_bytes) != record->metadata_checksum) {
		service_event(service, EVENT_ERROR, model->name, STATUS_ECORRUPT,
		              "%s: the metadata of step %" PRIu64 " is damaged: the step is averaged without it", model->name,
		              record->step);
		has_metadata = false;
	}
	if (has_metadata)
		code = metadata_parse(metadata, record->metadata_bytes, &enclosure.metadata, NULL);
	enclosure_take(&model->ranks[rank].enclosures[stage], &enclosure);
	return code == -ENOMEM ? code : 0;
}

/* Says that an accepted snapshot cannot be averaged any more. */
static void loss_tell(struct service *service, struct model *model, uint32_t rank, uint64_t step, const char *why)
{
	const struct event about = {
		.severity = EVENT_ERROR,
		.model = model->name,
		.error = status_name(STATUS_ECORRUPT),
		.step = step,
		.pid = -1,
	};

	reason_set(&model->ranks[rank].trainer.refusal, STATUS_EREFUSED,
	           "step %" PRIu64 " was lost in a restart of the daemon: %s", step, why);
	service_event_about(service, &about, "%s: step %" PRIu64 " of rank %" PRIu32
	                    " was accepted and cannot be averaged any more: %s", model->name, step, rank, why);
}

/* Drops a rank's acknowledged snapshots, because their values are gone. */
static void snapshots_lose(struct service *service, struct model *model, uint32_t rank, const char *why,
                           struct ranks_found *found)
{
	struct rank_record *record = &model->segments.records[rank];

	for (uint32_t i = 0; i < model->stage_count; i++) {
		if (stage_state(&record->stages[i]) == STAGE_FREE)
			continue;
		loss_tell(service, model, rank, record->stages[i].step, why);
		rank_settle(record, i, OUTCOME_INCOMPLETE, 0, 0);
		found->lost_count++;
	}
}

/* ---- damage ------------------------------------------------------------------------------------------------------ */

static void damage_tell(struct service *service, const struct model *model, uint32_t rank, const char *what)
{
	service_event(service, EVENT_ERROR, model->name, STATUS_ECORRUPT, "%s: of rank %" PRIu32 " %s", model->name, rank,
	              what);
}

/*
 * Says which snapshot is lost with the damaged record of its stage. The answer that was given to its push names it, for the record
 * itself is not believed. If the newest version has the snapshot already, nothing is lost.
 */
static void stage_mourn(struct service *service, struct model *model, uint32_t rank, uint32_t stage,
                        struct ranks_found *found)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	struct answer answer;
	struct reason why;

	reason_set(&why, STATUS_ECORRUPT, "the record of its stage %" PRIu32 " is damaged", stage);
	if (!rank_accepted(&model->segments.records[rank], stage, &answer) || (newest && answer.step <= newest->step)) {
		reason_set(&why, STATUS_ECORRUPT,
		           "staging buffer %" PRIu32 " is damaged: if it held a queued update, that update is lost",
		           stage);
		damage_tell(service, model, rank, why.text);
		return;
	}
	loss_tell(service, model, rank, answer.step, why.text);
	rank_lose(&model->segments.records[rank]);
	found->lost_count++;
}

/* Mends a record. Says what is damaged before: if this daemon is killed in between, the next one does both again. */
static void record_mend(struct service *service, struct model *model, uint32_t rank, struct ranks_found *found)
{
	struct rank_record *record = &model->segments.records[rank];
	struct rank_damage damage;

	if (!rank_is_damaged(record, &damage))
		return;
	if (damage.claim)
		damage_tell(service, model, rank, "its registration is damaged: its trainer must register again");
	if (damage.refused)
		damage_tell(service, model, rank, "the count of refused pushes is damaged: it is reset");
	if (damage.coalesced)
		damage_tell(service, model, rank, "the count of coalesced pushes is damaged: it is reset");
	if (damage.answers != 0)
		damage_tell(service, model, rank,
		            "the stored result of a push is damaged: a repeat of that push is treated as new");
	for (uint32_t i = 0; i < STAGE_COUNT_MAX; i++)
		if (damage.stages >> i & 1)
			stage_mourn(service, model, rank, i, found);
	rank_mend(record, &damage);
}

/* ---- ranks ------------------------------------------------------------------------------------------------------- */

static int rank_take(struct service *service, const struct leftovers *leftovers, struct model *model, uint32_t rank,
                     struct ranks_found *found)
{
	struct rank_record *record = &model->segments.records[rank];
	const struct slot_header *newest = versions_newest(&model->versions);
	struct reason reason = { "its stages are not there" };
	int code = 0;

	record_mend(service, model, rank, found);
	rank_adopt(record, model->stage_count, newest ? newest->version : 0, newest ? newest->calls : 0);
	/* Larger epochs are damage. */
	if (record->seal != 0 && record->epoch >= service->epoch_next && record->epoch <= INT64_MAX)
		service->epoch_next = record->epoch + 1;
	if (record->stage_segment != 0)
		code = stage_take(service, leftovers, model, rank, &reason);
	if (code == -ENOMEM)
		return code;
	if (record->stage_segment == 0 || code) {
		if (code)
			service_event(service, EVENT_WARNING, model->name, code, "%s: the stages of rank %" PRIu32
			              " are discarded, and its trainer must register again: %s", model->name, rank, reason.text);
		snapshots_lose(service, model, rank, reason.text, found);
		/* Which pieces the rank has is not known: the trainer that held it is told to register again. */
		rank_claim(record, 0, 0, 0);
		return 0;
	}
	for (uint32_t i = 0; i < model->stage_count && !code; i++) {
		segments_mirror_stage(model, rank, i);
		if (stage_state(&record->stages[i]) == STAGE_FREE)
			continue;
		found->snapshot_count++;
		code = enclosure_read(service, model, rank, i);
	}
	return code;
}

int ranks_take(struct service *service, const struct leftovers *leftovers, struct model *model,
               struct ranks_found *ret_found, struct reason *reason)
{
	struct ranks_found found = { 0 };
	int code = 0;

	for (uint32_t r = 0; r < model->world && !code; r++)
		code = rank_take(service, leftovers, model, r, &found);
	if (model->segments.head->epoch >= service->epoch_next)
		service->epoch_next = model->segments.head->epoch + 1;
	if (!code)
		code = update_check_pieces(model, UINT32_MAX, NULL, reason);
	if (!code)
		code = update_replan(model, model->geometry, reason);
	*ret_found = found;
	return code;
}
