/*
 * Compresses with libzstd. See packing.h.
 *
 * Level 1: what changes between two versions is a few low bits of some elements, and higher levels gain little.
 */
#include "client/emactl/files/packing.h"

#include <errno.h>
#include <stdlib.h>
#include <zstd.h>

enum { LEVEL = 1 };

struct packer {
	ZSTD_CCtx *zstd;
	packing_take *take;
	void *context;
	size_t capacity;
	uint8_t packed[]; /* capacity */
};

struct packer *packer_create(packing_take *take, void *context)
{
	const size_t capacity = ZSTD_CStreamOutSize();
	struct packer *packer = malloc(sizeof(*packer) + capacity);

	if (!packer)
		return NULL;
	*packer = (struct packer){.zstd = ZSTD_createCCtx(), .take = take, .context = context, .capacity = capacity};
	if (packer->zstd && !ZSTD_isError(ZSTD_CCtx_setParameter(packer->zstd, ZSTD_c_compressionLevel, LEVEL)))
		return packer;
	packer_destroy(packer);
	return NULL;
}

void packer_destroy(struct packer *packer)
{
	if (packer)
		ZSTD_freeCCtx(packer->zstd);
	free(packer);
}

void packer_begin(struct packer *packer, uint64_t byte_count)
{
	ZSTD_CCtx_reset(packer->zstd, ZSTD_reset_session_only);
	/* Readers that unpack a frame at once need its size. */
	ZSTD_CCtx_setPledgedSrcSize(packer->zstd, byte_count);
}

int packer_add(struct packer *packer, const void *bytes, size_t byte_count, bool is_last, struct reason *reason)
{
	ZSTD_inBuffer in = {bytes, byte_count, 0};
	size_t left;
	int code;

	do {
		ZSTD_outBuffer out = {packer->packed, packer->capacity, 0};

		left = ZSTD_compressStream2(packer->zstd, &out, &in, is_last ? ZSTD_e_end : ZSTD_e_continue);
		if (ZSTD_isError(left))
			return reason_set(reason, -ENOMEM,
					  "cannot compress a tensor for publishing: %s. Check that the host has free "
					  "memory",
					  ZSTD_getErrorName(left));
		code = packer->take(packer->context, packer->packed, out.pos, reason);
	} while (!code && (in.pos < in.size || (is_last && left > 0)));
	return code;
}

struct unpacker {
	ZSTD_DCtx *zstd;
	packing_give *give;
	void *context;
	ZSTD_inBuffer in;
	size_t capacity;
	uint8_t packed[]; /* capacity */
};

struct unpacker *unpacker_create(packing_give *give, void *context)
{
	const size_t capacity = ZSTD_DStreamInSize();
	struct unpacker *unpacker = malloc(sizeof(*unpacker) + capacity);

	if (!unpacker)
		return NULL;
	*unpacker = (struct unpacker){.zstd = ZSTD_createDCtx(), .give = give, .context = context, .capacity = capacity};
	unpacker->in.src = unpacker->packed;
	if (unpacker->zstd)
		return unpacker;
	unpacker_destroy(unpacker);
	return NULL;
}

void unpacker_destroy(struct unpacker *unpacker)
{
	if (unpacker)
		ZSTD_freeDCtx(unpacker->zstd);
	free(unpacker);
}

int unpacker_read(struct unpacker *unpacker, void *bytes, size_t byte_count, struct reason *reason)
{
	ZSTD_outBuffer out = {bytes, byte_count, 0};

	while (out.pos < out.size) {
		const size_t before = out.pos;
		size_t result;

		if (unpacker->in.pos == unpacker->in.size) {
			const int code = unpacker->give(unpacker->context, unpacker->packed, unpacker->capacity, &unpacker->in.size, reason);

			if (code)
				return code;
			unpacker->in.pos = 0;
		}
		result = ZSTD_decompressStream(unpacker->zstd, &out, &unpacker->in);
		if (ZSTD_isError(result))
			return reason_set(reason, STATUS_ECORRUPT,
					  "a published weight file is damaged and cannot be decompressed (%s): copy "
					  "or publish this version again",
					  ZSTD_getErrorName(result));
		if (out.pos < out.size && (result == 0 || (unpacker->in.size == 0 && out.pos == before)))
			return reason_set(reason, STATUS_ECORRUPT,
					  "a published weight file is damaged (its compressed bytes end too early): "
					  "copy or publish this version again");
	}
	return 0;
}
