/*
 * Hands what the core orders to daemon/io/. See host.h.
 */
#include "daemon/host.h"

#include <sys/random.h>

#include "daemon/io/attach.h"
#include "daemon/io/http/http.h"
#include "daemon/io/memory/memory.h"
#include "daemon/io/network/transport.h"
#include "daemon/io/process.h"
#include "daemon/io/store/files.h"
#include "daemon/io/store/room.h"
#include "daemon/io/workers.h"
#include "daemon/time_now.h"

static void memory_wanted(void *context, struct segment_order *order)
{
	memory_make(((struct daemon *)context)->maker, order);
}

static bool memory_asked(void *context, uint64_t *ret_done_bytes, uint64_t *ret_total_bytes)
{
	return memory_progress(((struct daemon *)context)->maker, ret_done_bytes, ret_total_bytes);
}

static void memory_hollowed(void *context, const struct memory *memory)
{
	memory_hollow(((struct daemon *)context)->maker, memory);
}

static void memory_unwanted(void *context, struct memory *memory)
{
	struct daemon *daemon = context;

	if (daemon->transport)
		transport_withdraw(daemon->transport, memory->base, memory->bytes);
	memory_drop(daemon->maker, memory);
}

static int memory_held(void *context, const struct memory *memory, struct memory *ret_held)
{
	(void)context;
	return memory_hold(memory, ret_held);
}

static void memory_released(void *context, struct memory *held)
{
	memory_release(((struct daemon *)context)->maker, held);
}

static void withdraw(void *context, const uint8_t *base, uint64_t bytes)
{
	transport_withdraw(((struct daemon *)context)->transport, base, bytes);
}

static void reply(void *context, const struct exchange *exchange, const struct reply *reply,
                  const struct attachment *attachment)
{
	static const struct attachment nothing = { .fd = -1 };
	struct daemon *daemon = context;

	if (!attachment)
		attachment = &nothing;
	if (exchange->peer.attach)
		attach_reply(daemon->attach, exchange, reply, attachment->body, attachment->body_bytes, attachment->fd);
	else
		transport_reply(daemon->transport, exchange, reply, attachment->body, attachment->body_bytes);
}

static bool web_reply(void *context, const struct web_request *request)
{
	return http_reply(((struct daemon *)context)->http, request);
}

static void identify(void *context, uint64_t peer, const char *name)
{
	transport_identify(((struct daemon *)context)->transport, peer, name);
}

static void apply_start(void *context, struct apply *apply)
{
	workers_submit(((struct daemon *)context)->workers, apply);
}

static void job_submit(void *context, struct store_job *job)
{
	files_submit(((struct daemon *)context)->files, job);
}

static uint64_t number_random(void *context)
{
	uint64_t number = 0;

	(void)context;
	while (number == 0)
		if (getrandom(&number, sizeof number, 0) != sizeof number)
			number = 0;
	return number;
}

static void event_tell(void *context, const struct event *event)
{
	struct daemon *daemon = context;

	daemon_log_event(&daemon->daemon_log, event, time_now().monotonic_ms);
}

static bool process_facts_read(void *context, struct process_facts *ret_facts)
{
	(void)context;
	return process_read(ret_facts);
}

static void disk_facts_read(void *context, struct disk_facts *facts)
{
	const struct daemon *daemon = context;

	if (daemon->facts.state_dir && !daemon->facts.has_file_server)
		files_room_read(daemon->facts.state_dir, facts);
}

struct host host_table(struct daemon *daemon)
{
	return (struct host){
		.context = daemon,
		.memory_make = memory_wanted,
		.memory_progress = memory_asked,
		.memory_hollow = memory_hollowed,
		.memory_drop = memory_unwanted,
		.memory_hold = memory_held,
		.memory_release = memory_released,
		.withdraw = withdraw,
		.identify = identify,
		.reply = reply,
		.web_reply = web_reply,
		.apply_start = apply_start,
		.store_submit = job_submit,
		.random = number_random,
		.event = event_tell,
		.process_read = process_facts_read,
		.disk_read = disk_facts_read,
	};
}
