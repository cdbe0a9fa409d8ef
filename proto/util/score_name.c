/*
 * Checks the names of scores, and looks their words up in lists of well-known metrics. See score_name.h.
 */
#include "proto/util/score_name.h"

#include <stdbool.h>
#include <string.h>

/* Each list begins and ends with a space. A word with a leading '*' also counts as the end of a longer one ("valloss"). */
static const char LOWER[] = " *loss *error *perplexity losses errors err ppl wer cer ter eer fid kid mse rmse mae mape nll bpb bpc bpd "
			    "ece kl fvd fad lpips entropy latency ";
static const char HIGHER[] = " *accuracy acc top1 top5 f1 fbeta f1score precision recall specificity sensitivity auc auroc auprc ap "
			     "map ar iou miou dice jaccard mcc matthews kappa pearson pearsonr spearman spearmanr correlation r2 bleu "
			     "sacrebleu chrf rouge rougel rougelsum meteor cider bertscore em match pass psnr ssim snr sdr pesq stoi "
			     "ndcg mrr hits reward return success win ";
/* These yield to a word of HIGHER, because they also occur in names such as "l2_accuracy". */
static const char LOWER_UNLESS_HIGHER[] = " l1 l2 ce bce xent kld kldiv divergence distance crps brier bits nats nmse nrmse msle "
					  "rmsle rmsd smape wmape mase epe mpjpe mpvpe ade fde absrel chamfer hausdorff hd95 "
					  "wasserstein emd mmd cmmd sfid rfid gfid fdd dists niqe brisque der mcd fpr fnr regret cost ";

/* Not <ctype.h>, which follows the locale of the program that uses the library. */
static bool is_upper(char c)
{
	return c >= 'A' && c <= 'Z';
}

static bool is_lower(char c)
{
	return c >= 'a' && c <= 'z';
}

static bool is_letter(char c)
{
	return is_upper(c) || is_lower(c);
}

static bool is_digit(char c)
{
	return c >= '0' && c <= '9';
}

/* Whether no word spans the gap before name[i]. Words also change with the case: "valMAE", "FIDScore". */
static bool is_boundary(const char *name, size_t i)
{
	if (i == 0 || !is_letter(name[i - 1]) || !is_letter(name[i]))
		return i == 0 || !is_digit(name[i - 1]) || !is_digit(name[i]);
	return is_upper(name[i]) && (is_lower(name[i - 1]) || is_lower(name[i + 1]));
}

static bool has_word(const char *name, const char *word, size_t bytes)
{
	const bool is_suffix = *word == '*';

	word += is_suffix;
	bytes -= is_suffix;
	for (size_t first = 0; name[first]; first++) {
		size_t i = 0;

		while (i < bytes && (is_upper(name[first + i]) ? name[first + i] - 'A' + 'a' : name[first + i]) == word[i])
			i++;
		if (i == bytes && (is_suffix || is_boundary(name, first)) && is_boundary(name, first + bytes))
			return true;
	}
	return false;
}

static bool has_any(const char *name, const char *words)
{
	for (const char *word = words + 1; *word; word = strchr(word, ' ') + 1)
		if (has_word(name, word, strcspn(word, " ")))
			return true;
	return false;
}

enum score_direction score_name_direction(const char *name)
{
	if (has_any(name, LOWER))
		return SCORE_LOWER;
	if (has_any(name, HIGHER))
		return SCORE_HIGHER;
	return has_any(name, LOWER_UNLESS_HIGHER) ? SCORE_LOWER : SCORE_UNKNOWN;
}

int score_name_check(const char *name, size_t bytes, struct reason *reason)
{
	if (bytes == 0 || bytes > SCORE_NAME_BYTES_MAX)
		return reason_set(reason, STATUS_ENAME, "the name of a score must have 1 to %d bytes, not %zu", SCORE_NAME_BYTES_MAX, bytes);
	for (size_t i = 0, character; i < bytes; i += character) {
		character = shown_character_bytes(name + i, bytes - i);
		if (character == 0)
			return reason_set(reason, STATUS_ENAME, "the name of a score must be printable UTF-8, but has the byte 0x%02x at offset %zu",
			                  (unsigned char)name[i], i);
	}
	return 0;
}
