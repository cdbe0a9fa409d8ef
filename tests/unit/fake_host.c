/*
 * The host's table, its clock, what the service has ordered, and what comes in.
 */
#include "tests/unit/fake_host.h"

#include <assert.h>
#include <errno.h>
#include <check.h>
#include <malloc.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/model/model.h"

/* ---- the table --------------------------------------------------------------------------------------------------- */

static void memory_make(void *context, struct segment_order *order)
{
	struct fake_host *host = context;

	assert(host->order_count < FAKE_WAITING_MAX);
	host->orders[host->order_count++] = order;
}

static void identify(void *context, uint64_t peer, const char *name)
{
	struct fake_host *host = context;

	assert(peer != 0);
	snprintf(host->identified, sizeof host->identified, "%s", name);
}

static void withdraw(void *context, const uint8_t *base, uint64_t bytes)
{
	struct fake_host *host = context;

	assert(base && bytes > 0);
	host->withdraw_count++;
}

/* aligned_alloc is not among the functions that a failing heap wraps. */
static void *room_make(size_t bytes)
{
	size_t rounded = (bytes + 63) / 64 * 64;
	void *room = aligned_alloc(64, rounded ? rounded : 64);

	assert(room);
	memset(room, 0, rounded);
	return room;
}

static void reply(void *context, const struct exchange *exchange, const struct reply *message,
                  const struct attachment *attachment)
{
	struct fake_host *host = context;
	struct fake_reply *to;
	uint64_t number;
	int error;

	assert(exchange->tag_bytes == sizeof number);
	memcpy(&number, exchange->tag, sizeof number);
	to = &host->replies[number % FAKE_REPLY_COUNT];
	assert(to->number != number); /* each request gets one answer */
	free(to->body);
	memset(to, 0, sizeof *to);
	to->number = number;
	to->fd = attachment ? attachment->fd : -1;
	error = reply_encode(message, to->header, sizeof to->header, &to->header_bytes, NULL);
	assert(!error);
	assert(to->fd < 0 || exchange->peer.attach);
	if (attachment && attachment->body) {
		to->body = room_make(attachment->body_bytes + 1);
		memcpy(to->body, attachment->body, attachment->body_bytes);
		to->body_bytes = attachment->body_bytes;
	}
}

static void apply_start(void *context, struct apply *apply)
{
	struct fake_host *host = context;

	assert(host->apply_count < FAKE_WAITING_MAX);
	host->applies[host->apply_count++] = apply;
}

static void job_queue(void *context, struct store_job *job)
{
	struct fake_host *host = context;

	assert(host->file_count < FAKE_WAITING_MAX);
	for (uint64_t i = 0; i < host->file_count; i++)
		assert(host->files[i] != job);
	host->files[host->file_count++] = job;
}

static uint64_t random_number(void *context)
{
	struct fake_host *host = context;

	return ++host->random;
}

static void event(void *context, const struct event *what)
{
	struct fake_host *host = context;

	host->event_count++;
	host->complaint_count += what->severity <= EVENT_WARNING;
	snprintf(host->event, sizeof host->event, "%s", what->text);
	if (what->error && strcmp(what->error, status_name(STATUS_ECORRUPT)) == 0) {
		host->damage_count++;
		snprintf(host->damage, sizeof host->damage, "%s", what->text);
	}
	host->event_kind = what->kind;
	host->event_step = what->step;
	host->event_pid = what->pid;
}

static bool web_reply(void *context, const struct web_request *request)
{
	(void)request;
	((struct fake_host *)context)->web_reply_count++;
	return true;
}

static bool process_read(void *context, struct process_facts *ret_facts)
{
	(void)context;
	*ret_facts = (struct process_facts){ .cpu_us = 1500000, .thread_count = 7 };
	return true;
}

void fake_host_init(struct fake_host *host)
{
	/* Segments come and go thousands of times in a sweep: their pages stay with the heap. */
	mallopt(M_MMAP_THRESHOLD, 1 << 25);
	mallopt(M_TRIM_THRESHOLD, 1 << 28);
	memset(host, 0, sizeof *host);
	host->now = (struct instant){ .monotonic_ms = 1000000, .monotonic_us = 1000000000, .wall_us = 1700000000000000 };
	host->prompt = true;
	host->segments = host->segments_own;
	host->random = 1000000;
	host->clients = 41;
	host->settings = (struct settings){
		.memory_bytes_max = 1 << 30,
		.model_count_max = 16,
		.segment_count_max = 4096,
		.slot_count = 3,
		.stage_count = 2,
		.lease_min_ms = 30000,
		.wait_max_ms = 3600000,
		.keepalive_ms = 60000,
		.waiting_count_max = 64,
		.waiting_bytes_max = 4 * (uint64_t)MESSAGE_BODY_BYTES_MAX,
		.body_bytes_max = MESSAGE_BODY_BYTES_MAX,
	};
}

static int start(struct fake_host *host)
{
	const struct host table = {
		.context = host,
		.memory_make = memory_make,
		.memory_hollow = fake_memory_hollow,
		.memory_drop = fake_memory_drop,
		.memory_hold = fake_memory_hold,
		.memory_release = fake_memory_release,
		.withdraw = withdraw,
		.identify = identify,
		.reply = reply,
		.web_reply = web_reply,
		.apply_start = apply_start,
		.store_submit = job_queue,
		.random = random_number,
		.event = event,
		.process_read = process_read,
	};

	host->facts = (struct service_facts){
		.agent = "emad test",
		.runtime_dir = "/run/emad",
		.state_dir = host->state_dir,
		.segments_dir = host->segments_dir,
		.uid = host->daemon_uid,
		.started_ms = 999000,
		.started_us = 1699999999000000,
	};
	return service_create(&table, &host->settings, &host->facts, &host->service);
}

void fake_host_start(struct fake_host *host)
{
	ck_assert_int_eq(unpacked_create(&host->unpacked), 0);
	ck_assert_int_eq(start(host), 0);
}

int fake_host_crash(struct fake_host *host)
{
	struct memory segments[FAKE_SEGMENT_COUNT_MAX];
	uint32_t count;
	int error;

	host->crashing = true;
	service_destroy(host->service);
	host->service = NULL;
	for (uint64_t i = 0; i < host->order_count; i++)
		free(host->orders[i]);
	host->order_count = host->apply_count = host->file_count = 0;
	error = start(host);
	host->crashing = false;
	/* The next daemon is another process, with other random numbers. */
	host->random += 1 << 20;
	host->segment_count = count = fake_host_segments(host, segments);
	host->segment_bytes = 0;
	for (uint32_t i = 0; i < count; i++)
		host->segment_bytes += segments[i].bytes - segments[i].hole_bytes;
	if (!error)
		error = service_recover_memory(host->service, &host->now, segments, count);
	if (error) {
		host->crashing = true;
		service_destroy(host->service);
		host->service = NULL;
		host->crashing = false;
	} else if (host->prompt) {
		fake_host_settle(host);
	}
	return error;
}

static void service_end(struct fake_host *host)
{
	while (host->apply_count > 0)
		fake_host_apply(host);
	while (host->file_count > 0)
		fake_host_write(host);
	service_destroy(host->service);
	for (uint64_t i = 0; i < host->order_count; i++)
		free(host->orders[i]);
	host->order_count = 0;
	ck_assert_uint_eq(host->segment_count, 0);
	ck_assert_uint_eq(host->segment_bytes, 0);
	unpacked_destroy(host->unpacked);
}

void fake_host_restart(struct fake_host *host)
{
	service_end(host);
	fake_host_start(host);
}

void fake_host_finish(struct fake_host *host)
{
	service_end(host);
	for (uint64_t i = 0; i < host->kept_count; i++)
		free(host->kept[i]);
	for (int i = 0; i < FAKE_REPLY_COUNT; i++)
		free(host->replies[i].body);
	for (size_t i = 0; i < host->manifest_count; i++)
		free(host->manifests[i]);
	free(host->manifests);
}

/* ---- what comes in ----------------------------------------------------------------------------------------------- */

static struct request request_with_client(const struct fake_host *host, const struct request *request)
{
	struct request result = *request;
	const struct model *model = NULL;

	if ((request->operation == OP_REMOVE || request->operation == OP_ROLLBACK) && !(request->present & REQUEST_HAS(client)))
		model = service_find(host->service, request->model.bytes, request->model.count);
	for (uint32_t r = 0; model && r < model->world; r++)
		if (trainer_is_connected(&model->ranks[r].trainer))
			request_set(&result, client, model->segments.records[r].client);
	return result;
}

uint64_t fake_host_ask(struct fake_host *host, uint64_t peer, const struct request *request, const void *body,
                       size_t body_bytes)
{
	struct exchange exchange = { .peer = { .id = peer, .attach = peer < 1000 || peer > 10000, .remote = host->remote, .uid = host->uid, .pid = (int64_t)peer } };
	const struct request sent = request_with_client(host, request);
	uint8_t message[FAKE_HEADER_BYTES_MAX + ATTRIBUTES_BYTES_MAX];
	size_t bytes;
	uint64_t number = ++host->request_count;
	int error = request_encode(&sent, message, sizeof message, &bytes, NULL);

	assert(!error);
	exchange.peer.refused = host->refused;
	if (host->token)
		snprintf(exchange.peer.name, sizeof exchange.peer.name, "%s", host->token);
	exchange.tag_bytes = sizeof number;
	memcpy(exchange.tag, &number, sizeof number);
	service_request(host->service, &host->now, &exchange, message + MESSAGE_PREFIX_BYTES,
	                bytes - MESSAGE_PREFIX_BYTES, body, body_bytes);
	if (host->prompt)
		fake_host_settle(host);
	return number;
}

static void text_keep(struct text text, char *kept, size_t capacity)
{
	kept[0] = '\0';
	if (text.bytes)
		ck_assert_int_eq(text_copy(text, kept, capacity), 0);
}

const struct fake_reply *fake_host_answer(struct fake_host *host, uint64_t number)
{
	struct fake_reply *at = &host->replies[number % FAKE_REPLY_COUNT];
	struct reason reason = { "" };

	ck_assert_uint_le(number, host->request_count);
	ck_assert_uint_lt(host->request_count - number, FAKE_REPLY_COUNT);
	if (at->number != number)
		return NULL;
	ck_assert_msg(reply_decode(host->unpacked, at->header + MESSAGE_PREFIX_BYTES,
	                           at->header_bytes - MESSAGE_PREFIX_BYTES, &at->reply, &reason) == 0,
	              "%s", reason.text);
	text_keep(at->reply.error, at->error, sizeof at->error);
	text_keep(at->reply.refusal, at->refusal, sizeof at->refusal);
	text_keep(at->reply.outcome, at->outcome, sizeof at->outcome);
	text_keep(at->reply.report, at->report, sizeof at->report);
	/* Each refusal says why. */
	ck_assert(at->reply.status == 0 || at->reply.status == -EINPROGRESS || at->error[0] != '\0');
	return at;
}

const struct fake_reply *fake_host_expect(struct fake_host *host, uint64_t number, int status)
{
	const struct fake_reply *at = fake_host_answer(host, number);

	ck_assert_msg(at != NULL, "request %lu still waits", (unsigned long)number);
	ck_assert_msg(at->reply.status == status, "%s, not %s: %s", status_name((int)at->reply.status),
	              status_name(status), at->error);
	return at;
}

void fake_host_make(struct fake_host *host)
{
	struct segment_order *order = host->orders[0];

	assert(host->order_count > 0);
	host->order_count--;
	memmove(host->orders, host->orders + 1, host->order_count * sizeof host->orders[0]);
	order->status = host->memory_status;
	host->first_step_bytes = order->first_step_bytes;
	order->lacking_bytes = 0;
	for (uint32_t i = 0; i < order->count; i++)
		order->lacking_bytes += order->kind == ORDER_FILL ? order->memory[i].hole_bytes
		                                     : order->memory[i].bytes - order->memory[i].hole_bytes;
	if (host->memory_room > 0 && host->segment_bytes + order->lacking_bytes > host->memory_room) {
		order->lacking_bytes -= host->memory_room - host->segment_bytes;
		order->status = STATUS_EMEMORY;
	}
	if (order->status)
		reason_set(&order->reason, order->status, "9 bytes are needed and 3 are available");
	else if (order->kind == ORDER_FILL)
		fake_memory_fill(host, &order->memory[0]);
	else
		fake_memory_make(host, order);
	service_memory_made(host->service, &host->now, order);
}

void fake_host_apply(struct fake_host *host)
{
	struct apply *apply = host->applies[0];

	assert(host->apply_count > 0);
	host->apply_count--;
	memmove(host->applies, host->applies + 1, host->apply_count * sizeof host->applies[0]);
	for (uint32_t b = apply_block_count(apply); b-- > 0;)
		apply_block(apply, b);
	service_applied(host->service, &host->now, apply);
}

static void job_fail(struct store_job *job, int status)
{
	static const char MESSAGE[] = "writing 'it': it cannot be written";

	for (uint32_t i = 0; (job->kind == JOB_SNAPSHOT || job->kind == JOB_REWIND) && i < job->snapshots.count; i++)
		job->snapshots.items[i].status = reason_set(&job->snapshots.items[i].reason, status, MESSAGE);
	if (job->kind != JOB_SNAPSHOT)
		job->status = reason_set(&job->reason, status, MESSAGE);
}

void fake_host_write(struct fake_host *host)
{
	struct store_job *job = host->files[0];

	assert(host->file_count > 0);
	host->file_count--;
	memmove(host->files, host->files + 1, host->file_count * sizeof host->files[0]);
	if (host->file_status)
		job_fail(job, host->file_status);
	else if (host->file_do)
		host->file_do(job);
	service_job_done(host->service, &host->now, job);
}

void fake_host_settle(struct fake_host *host)
{
	while (host->order_count > 0 || host->apply_count > 0 || (host->file_count > 0 && !host->holds_files)) {
		if (host->order_count > 0)
			fake_host_make(host);
		else if (host->apply_count > 0)
			fake_host_apply(host);
		else
			fake_host_write(host);
	}
}

void fake_host_pass(struct fake_host *host, uint64_t milliseconds)
{
	host->now.monotonic_ms += milliseconds;
	host->now.monotonic_us += milliseconds * 1000;
	host->now.wall_us += milliseconds * 1000;
}

void fake_host_wait(struct fake_host *host, uint64_t milliseconds)
{
	uint64_t end_ms = host->now.monotonic_ms + milliseconds, due_ms;
	int ticks = 0;

	while ((due_ms = service_due_ms(host->service)) <= end_ms) {
		ck_assert_int_lt(++ticks, 10000);
		if (due_ms > host->now.monotonic_ms)
			fake_host_pass(host, due_ms - host->now.monotonic_ms);
		service_tick(host->service, &host->now);
		if (host->prompt)
			fake_host_settle(host);
	}
	fake_host_pass(host, end_ms - host->now.monotonic_ms);
}

void fake_host_gone(struct fake_host *host, uint64_t peer)
{
	service_peer_gone(host->service, &host->now, peer);
	if (host->prompt)
		fake_host_settle(host);
}
