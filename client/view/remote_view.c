/*
 * Leases a version, fetches its parts, and makes an image of them. See remote_view.h.
 */
#include "client/view/remote_view.h"

#include "client/connection/chunks.h"
#include "client/view/partial_view.h"
#include "client/memory/prefault.h"
#include "client/view/selection.h"
#include "client/connection/wait.h"
#include "proto/wire/runs.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

enum {
	RELEASE_TIMEOUT_MS = 1000,
	BUSY_PAUSE_MS = 20, /* before the next request to a daemon that had no room for an answer */
	READ_ATTEMPTS = 3,  /* at versions that the daemon takes back */
};

/* ---- a lease ---------------------------------------------------------------------------------------------------- */

/* A leased version. */
struct reading {
	struct emad_client *client; /* borrowed */
	uint64_t lease;
	struct emad_view_info facts; /* image_bytes is the size of the daemon's image */
	uint64_t average_id;
	uint64_t header_bytes;       /* of the daemon's image, without the spaces at the header's end */
	struct safetensors *tensors; /* owned; the wanted ones if the daemon sent them with the lease, else all; NULL: not known yet */
};

static int lease_answer(const struct reply *reply, struct reading *reading, struct reason *reason)
{
	const uint64_t needed = REPLY_HAS(version) | REPLY_HAS(step) | REPLY_HAS(updates) | REPLY_HAS(region_bytes) |
				REPLY_HAS(header_bytes);

	if ((reply->present & needed) != needed || reply->region_bytes < SAFETENSORS_SIZE_BYTES ||
	    reply->region_bytes > INT64_MAX || reply->header_bytes < SAFETENSORS_SIZE_BYTES ||
	    reply->header_bytes > reply->region_bytes)
		return reason_set(reason, STATUS_EPROTOCOL,
		                  "invalid reply from the daemon: it lacks version, step, updates or bytes. Check that "
		                  "libemad matches the daemon");
	reading->facts = (struct emad_view_info){
		.version = reply->version,
		.step = reply->step,
		.updates = reply->updates,
		.decay = reply->decay,
		.published_us = reply->published_us,
		.image_bytes = reply->region_bytes,
		.fd = -1,
	};
	reading->average_id = reply->branch ? reply->branch : reply->average_id;
	reading->header_bytes = reply->header_bytes;
	return 0;
}

static int lease_begin(struct emad_client *client, const struct client_message *question, int64_t deadline_ms,
                       struct reading *ret_reading, struct reason *reason)
{
	struct reading reading = {.client = client};
	struct request request = *question->request;
	struct client_answer answer;
	int code;

	while (reading.lease == 0)
		if (getrandom(&reading.lease, sizeof(reading.lease), 0) != sizeof(reading.lease) && errno != EINTR)
			return reason_set(reason, -errno,
					  "cannot get random numbers for the connection's id: %s. Check that the "
					  "container allows getrandom()",
					  strerrordesc_np(errno));
	request.operation = OP_LEASE;
	request_set(&request, lease, reading.lease);
	code = client_ask_with(client, &request, question->body, question->body_bytes, deadline_ms, &answer, reason);
	if (code)
		return code;
	code = lease_answer(&answer.reply, &reading, reason);
	if (code == 0 && answer.body_bytes > 0)
		code = safetensors_parse_excerpt(answer.body, answer.body_bytes, reading.facts.image_bytes, &reading.tensors, reason);
	client_answer_finish(&answer);
	if (code == 0)
		*ret_reading = reading;
	return code;
}

/* Ends the lease. If the daemon does not hear of it, the lease ends after a time without requests. */
static void lease_end(struct reading *reading)
{
	struct request request = {.operation = OP_RELEASE};
	struct client_answer answer;

	request_set(&request, lease, reading->lease);
	if (client_call(reading->client, &request, NULL, 0, wait_deadline(RELEASE_TIMEOUT_MS), &answer, NULL) == 0)
		client_answer_finish(&answer);
	safetensors_destroy(reading->tensors);
}

/* ---- parts ------------------------------------------------------------------------------------------------------ */

/* What one request fetches of the daemon's image: at most CHUNK_BYTES_MAX. */
struct part {
	uint64_t offset, bytes;
	enum dtype wire;       /* the dtype in which the part travels */
	uint64_t wire_bytes;   /* its size in that dtype */
	uint8_t *place;        /* borrowed; where to receive the part; NULL: in the answer's own memory */
	const uint8_t *ranges; /* borrowed; the request's body if the part consists of several ranges, else NULL */
	size_t range_bytes;
};

static int part_ask(const struct reading *reading, const struct part *part, int64_t deadline_ms,
                    struct client_answer *ret_answer, struct reason *reason)
{
	struct request request = {.operation = OP_FETCH};
	const struct client_message message = {.request = &request, .body = part->ranges, .body_bytes = part->range_bytes,
	                                       .place = part->place, .place_bytes = part->wire_bytes};
	struct client_answer answer;
	int code;

	request_set(&request, lease, reading->lease);
	request_set(&request, offset, part->offset);
	request_set(&request, count, part->bytes);
	if (part->wire_bytes != part->bytes)
		request_set(&request, dtype, text_of(dtype_name(part->wire)));
	code = client_exchange(reading->client, &message, deadline_ms, &answer, reason);
	if (code)
		return code;
	code = client_answer_code(&answer, reason);
	if (code == 0 && answer.body_bytes != part->wire_bytes)
		code = reason_set(reason, STATUS_EPROTOCOL,
		                  "invalid reply from the daemon: it sent %zu bytes of the EMA instead of "
		                  "%" PRIu64 ". Check that libemad matches the daemon",
		                  answer.body_bytes, part->wire_bytes);
	if (code) {
		client_answer_finish(&answer);
		return code;
	}
	*ret_answer = answer;
	return 0;
}

/*
 * Fetches a part, and tries again as long as the daemon has no room for the answer, because other readers have not taken theirs.
 * STATUS_EBUSY: it had none until the deadline.
 */
static int part_fetch(const struct reading *reading, const struct part *part, int64_t deadline_ms,
                      struct client_answer *ret_answer, struct reason *reason)
{
	const struct timespec pause = {.tv_nsec = BUSY_PAUSE_MS * 1000000L};
	int code;

	for (;;) {
		code = part_ask(reading, part, deadline_ms, ret_answer, reason);
		if (code != STATUS_EBUSY || wait_left_ms(deadline_ms) == 0)
			return code;
		(void)nanosleep(&pause, NULL);
	}
}

/* ---- ranges of bytes -------------------------------------------------------------------------------------------- */

struct ranging {
	const struct reading *reading;
	uint64_t offset, bytes;
	uint8_t *target;
};

static int range_move(const struct chunks *chunks, uint64_t index, int64_t deadline_ms, struct reason *reason)
{
	const struct ranging *ranging = chunks->context;
	const uint64_t at = index * CHUNK_BYTES_MAX, left = ranging->bytes - at;
	struct part part = {.offset = ranging->offset + at, .wire = RUNS_AS_KEPT, .place = ranging->target + at};
	struct client_answer answer;
	int code;

	part.bytes = part.wire_bytes = left < CHUNK_BYTES_MAX ? left : CHUNK_BYTES_MAX;
	code = part_fetch(ranging->reading, &part, deadline_ms, &answer, reason);
	if (code == 0)
		client_answer_finish(&answer);
	return code;
}

static int range_read(const struct reading *reading, uint64_t offset, uint64_t bytes, uint8_t *target,
                      struct reason *reason)
{
	struct ranging ranging = {.reading = reading, .offset = offset, .bytes = bytes, .target = target};
	const struct chunks chunks = {
		.client = reading->client,
		.context = &ranging,
		.end = chunks_count(bytes),
		.bytes = bytes,
		.patient = true,
		.move = range_move,
	};

	return chunks_move(&chunks, reason);
}

/* ---- images ----------------------------------------------------------------------------------------------------- */

int remote_image_map(struct remote_image *image, uint64_t bytes, struct reason *reason)
{
	void *map;

	image->facts.image_bytes = bytes;
	image->fd = memfd_create("emad:view", MFD_CLOEXEC);
	if (image->fd < 0 || ftruncate(image->fd, (off_t)bytes) < 0)
		return reason_set(reason, -errno,
		                  "cannot allocate %" PRIu64 " bytes to download the EMA: %s. Free some host memory",
		                  bytes,
		                  strerrordesc_np(errno));
	map = mmap(prefault_place(bytes), bytes, PROT_READ | PROT_WRITE, MAP_SHARED, image->fd, 0);
	if (map == MAP_FAILED)
		return reason_set(reason, -errno, "cannot map %" PRIu64 " bytes: %s", bytes, strerrordesc_np(errno));
	image->map = map;
	image->facts.image = map;
	image->facts.fd = image->fd;
	return 0;
}

void remote_image_finish(struct remote_image *image)
{
	if (image->map)
		munmap(image->map, image->facts.image_bytes);
	if (image->fd >= 0)
		close(image->fd);
}

/* Copies the whole image as it is. */
static int image_copy(const struct reading *reading, struct remote_image *image, struct reason *reason)
{
	struct prefault pages;
	int code = remote_image_map(image, reading->facts.image_bytes, reason);

	if (code)
		return code;
	prefault_begin(&pages, image->map, image->facts.image_bytes);
	code = range_read(reading, 0, image->facts.image_bytes, image->map, reason);
	prefault_end(&pages);
	return code;
}

struct copying {
	int fd;
	uint8_t *target;
};

static int file_move(const struct chunks *chunks, uint64_t index, int64_t deadline_ms, struct reason *reason)
{
	const struct copying *copying = chunks->context;
	uint64_t at = index * CHUNK_BYTES_MAX;
	const uint64_t end = chunks->bytes - at < CHUNK_BYTES_MAX ? chunks->bytes : at + CHUNK_BYTES_MAX;

	(void)deadline_ms;
	while (at < end) {
		const ssize_t count = pread(copying->fd, copying->target + at, end - at, (off_t)at);

		if (count > 0)
			at += (uint64_t)count;
		else if (count == 0 || errno != EINTR)
			return reason_set(reason, STATUS_EREVOKED,
					  "the file of this EMA version cannot be read any more (%s): open the "
					  "version again",
					  strerrordesc_np(count == 0 ? ENODATA : errno));
	}
	return 0;
}

/* Copies the first bytes of the file. */
static int file_read(struct emad_client *client, struct copying copying, uint64_t bytes, struct reason *reason)
{
	const struct chunks chunks = {
		.client = client, .context = &copying, .end = chunks_count(bytes), .bytes = bytes, .move = file_move};

	return chunks_move(&chunks, reason);
}

int remote_view_copy_file(struct emad_client *client, int fd, uint64_t bytes, const struct emad_view_options *options,
			  struct remote_image *ret_image, struct reason *reason)
{
	struct remote_image image = {.fd = -1};
	uint64_t wanted_bytes = bytes;
	int code = remote_image_map(&image, bytes, reason);
	const struct copying copying = {.fd = fd, .target = image.map};

	if (code == 0 && options->tensors && options->tensor_count == 0) {
		code = file_read(client, copying, SAFETENSORS_SIZE_BYTES, reason);
		if (code == 0)
			code = safetensors_header_bytes(image.map, bytes, &wanted_bytes, reason);
	}
	if (code == 0)
		code = file_read(client, copying, wanted_bytes, reason);
	if (code == 0 && mprotect(image.map, bytes, PROT_READ) < 0)
		code = -errno;
	if (code)
		remote_image_finish(&image);
	else
		*ret_image = image;
	return code;
}

/* ---- images made of parts --------------------------------------------------------------------------------------- */

struct gathering {
	const struct reading *reading;
	const struct partial_view *partial;
	uint8_t *file; /* the new image */
};

/* Parses the header of the daemon's image. used: the header without the spaces at its end, which nobody fetches. */
static int header_parse(const struct reading *reading, const uint8_t *used, struct safetensors **ret_tensors,
                        struct reason *reason)
{
	uint64_t bytes;
	uint8_t *header;
	int code = safetensors_header_bytes(used, reading->facts.image_bytes, &bytes, reason);

	if (code)
		return code;
	if (bytes < reading->header_bytes)
		return reason_set(reason, STATUS_EPROTOCOL,
		                  "invalid reply from the daemon: it announced a header of %" PRIu64 " bytes, but "
		                  "sent %" PRIu64 ". Check that libemad matches the daemon",
		                  reading->header_bytes, bytes);
	header = malloc(bytes);
	if (!header)
		return -ENOMEM;
	memcpy(header, used, reading->header_bytes);
	memset(header + reading->header_bytes, ' ', bytes - reading->header_bytes);
	code = safetensors_parse(header, bytes, reading->facts.image_bytes, ret_tensors, reason);
	free(header);
	return code;
}

/* Makes sure that reading->tensors is known. *ret_chosen says which of them are wanted; NULL: all. */
static int tensors_fetch(struct reading *reading, const char *model, const struct emad_view_options *options, bool **ret_chosen,
                         struct reason *reason)
{
	uint8_t *used;
	int code;

	if (reading->tensors)
		return 0;
	used = malloc(reading->header_bytes);
	if (!used)
		return -ENOMEM;
	code = range_read(reading, 0, reading->header_bytes, used, reason);
	if (code == 0)
		code = header_parse(reading, used, &reading->tensors, reason);
	if (code == 0 && options->tensors)
		code = selection_create(reading->tensors, options->tensors, options->tensor_count, model, ret_chosen, reason);
	free(used);
	return code;
}

static int part_move(const struct chunks *chunks, uint64_t index, int64_t deadline_ms, struct reason *reason)
{
	const struct gathering *gathering = chunks->context;
	const struct partial_view *partial = gathering->partial;
	const struct partial_view_part *gathered = &partial->parts[index];
	uint8_t ranges[FETCH_RANGE_COUNT_MAX * FETCH_RANGE_BYTES];
	struct part part = {.bytes = gathered->bytes, .wire = partial->wire, .wire_bytes = gathered->wire_bytes};
	struct client_answer answer;
	int code;

	if (gathered->count == 1) {
		part.offset = partial->spans[gathered->first].offset;
	} else {
		part.ranges = ranges;
		part.range_bytes = partial_view_ranges(partial, gathered, ranges);
	}
	code = part_fetch(gathering->reading, &part, deadline_ms, &answer, reason);
	if (code)
		return code;
	partial_view_spread(partial, gathered, answer.body, gathering->file);
	client_answer_finish(&answer);
	return 0;
}

/* is_full: the new image will have a value everywhere, so all of its memory is made while the parts travel. */
static int parts_fetch(const struct reading *reading, const struct partial_view *partial, bool is_full,
                       struct remote_image *image, struct reason *reason)
{
	struct gathering gathering = {.reading = reading, .partial = partial};
	struct chunks chunks = {
		.client = reading->client,
		.context = &gathering,
		.end = partial->count,
		.patient = true,
		.move = part_move,
	};
	struct prefault pages;
	int code = remote_image_map(image, partial->layout->file_bytes, reason);

	if (code)
		return code;
	prefault_begin(&pages, image->map, is_full ? image->facts.image_bytes : partial->layout->header_bytes);
	memcpy(image->map, partial->layout->header, partial->layout->header_bytes);
	gathering.file = image->map;
	for (uint64_t i = 0; i < partial->count; i++)
		chunks.bytes += partial->parts[i].wire_bytes;
	code = chunks_move(&chunks, reason);
	prefault_end(&pages);
	return code;
}

static int image_gather(struct reading *reading, const char *model, const struct emad_view_options *options,
                        const struct view_choice *choice, struct remote_image *image, struct reason *reason)
{
	struct partial_view_wish wish = {.served = options->dtype};
	struct partial_view partial = {.tensors = NULL};
	bool *chosen = NULL;
	int code = tensors_fetch(reading, model, options, &chosen, reason);

	wish.chosen = chosen;
	if (choice) {
		wish.elements = choice->elements;
		wish.element_count = choice->element_count;
	}
	if (code == 0)
		code = partial_view_plan(reading->tensors, &wish, &partial, reason);
	if (code == 0)
		code = parts_fetch(reading, &partial, !wish.elements, image, reason);
	partial_view_finish(&partial);
	free(chosen);
	return code;
}

static int image_read(struct emad_client *client, const struct client_message *question, const struct emad_view_options *options,
                      const struct view_choice *choice, int64_t deadline_ms, struct remote_image *image, struct reason *reason)
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct reading reading;
	int code = lease_begin(client, question, deadline_ms, &reading, reason);

	if (code)
		return code;
	image->facts = reading.facts;
	image->average_id = reading.average_id;
	client_text_copy(question->request->model, model, sizeof(model));
	code = options->tensors || options->dtype != EMAD_DTYPE_KEPT || (choice && choice->elements)
		       ? image_gather(&reading, model, options, choice, image, reason)
		       : image_copy(&reading, image, reason);
	lease_end(&reading);
	if (code == 0 && mprotect(image->map, image->facts.image_bytes, PROT_READ) < 0)
		code = -errno;
	return code;
}

int remote_view_read(struct emad_client *client, const struct client_message *question, const struct emad_view_options *options,
                     const struct view_choice *choice, int64_t deadline_ms, struct remote_image *ret_image,
                     struct reason *reason)
{
	struct remote_image image;
	int attempt = 0, code;

	do {
		image = (struct remote_image){.fd = -1};
		code = image_read(client, question, options, choice, deadline_ms, &image, reason);
		if (code)
			remote_image_finish(&image);
	} while (code == STATUS_EREVOKED && ++attempt < READ_ATTEMPTS && wait_left_ms(deadline_ms) > 0);
	if (code)
		return code;
	*ret_image = image;
	return 0;
}

int remote_view_range(struct emad_client *client, const struct request *view, const struct emad_range *range,
                      int64_t deadline_ms, struct emad_view_info *ret_facts, struct reason *reason)
{
	const struct client_message question = {.request = view};
	struct reading reading;
	int attempt = 0, code;

	do {
		code = lease_begin(client, &question, deadline_ms, &reading, reason);
		if (code)
			return code;
		code = range_check(range, reading.facts.image_bytes, reason);
		if (code == 0)
			code = range_read(&reading, range->offset, range->bytes, range->buffer, reason);
		lease_end(&reading);
	} while (code == STATUS_EREVOKED && ++attempt < READ_ATTEMPTS && wait_left_ms(deadline_ms) > 0);
	if (code == 0)
		*ret_facts = reading.facts;
	return code;
}

struct remote_lease {
	struct reading reading;
};

int remote_lease_open(struct emad_client *client, const struct request *view, int64_t deadline_ms, struct remote_lease **ret_lease,
                      struct reason *reason)
{
	const struct client_message question = {.request = view};
	struct remote_lease *lease = malloc(sizeof(*lease));
	const int code = lease ? lease_begin(client, &question, deadline_ms, &lease->reading, reason) : -ENOMEM;

	if (code)
		free(lease);
	else
		*ret_lease = lease;
	return code;
}

void remote_lease_close(struct remote_lease *lease)
{
	if (lease)
		lease_end(&lease->reading);
	free(lease);
}

const struct emad_view_info *remote_lease_facts(const struct remote_lease *lease)
{
	return &lease->reading.facts;
}

struct emad_score remote_lease_identity(const struct remote_lease *lease)
{
	const struct emad_view_info *facts = &lease->reading.facts;

	return (struct emad_score){
		.step = facts->step, .version = facts->version, .published_us = facts->published_us,
		.average_id = lease->reading.average_id,
	};
}

int remote_lease_header(struct remote_lease *lease, const struct safetensors **ret_tensors, struct reason *reason)
{
	const struct emad_view_options all = {.tensors = NULL};
	const int code = tensors_fetch(&lease->reading, NULL, &all, NULL, reason);

	if (code == 0)
		*ret_tensors = lease->reading.tensors;
	return code;
}

int remote_lease_read(const struct remote_lease *lease, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason)
{
	return range_read(&lease->reading, offset, byte_count, bytes, reason);
}

int range_check(const struct emad_range *range, uint64_t image_bytes, struct reason *reason)
{
	if (range->offset <= image_bytes && range->bytes <= image_bytes - range->offset)
		return 0;
	return reason_set(reason, STATUS_EARGUMENT,
	                  "cannot read %" PRIu64 " bytes at offset %" PRIu64 ": the EMA has only %" PRIu64,
	                  range->bytes, range->offset, image_bytes);
}
