/* Names of scores: what other libraries call their metrics is accepted, and well-known words give the direction. */
#include "proto/util/score_name.h"

#include <check.h>
#include <string.h>

#include "tests/run_suite.h"

static void expect(const char *const *names, enum score_direction direction)
{
	for (; *names; names++)
		ck_assert_msg(score_name_direction(*names) == direction, "%s", *names);
}

START_TEST(well_known_words_give_the_direction)
{
	expect((const char *const[]){"loss", "val/loss", "eval_loss", "valLoss", "valloss", "val_losses", "top1_error", "WER", "FID50k",
	                             "FIDScore", "perplexity", "val_l1", "crps", "bits_per_byte,none", "val/epe", "valMAE", "val_nrmse",
	                             "MeanAbsoluteError", "dice_loss", "FrechetInceptionDistance", "val/box_loss", "val_loss/dataloader_idx_0", NULL},
	       SCORE_LOWER);
	expect((const char *const[]){"val/rec_loss", "val/loss_simple_ema", "val/loss_vlb", "energy_mae", "forces_mae",
				     "val_energy_per_atom_mae", "stress_rmse", "eval/ctc_loss", NULL},
	       SCORE_LOWER);
	expect((const char *const[]){"accuracy", "val acc", "acc,none", "Acc@1", "f1", "metrics/mAP50-95(B)", "bleu", "rougeL", "pass@1",
	                             "MulticlassAccuracy", "mIoU", "hellaswag/acc_norm", "Accuracy/test", "val/top-1-acc", "exact_match,strict-match", NULL},
	       SCORE_HIGHER);
	expect((const char *const[]){"glosses", "answer", "fidelity", "val1", "l10", "quality", "精度", "", NULL}, SCORE_UNKNOWN);
}
END_TEST

START_TEST(a_negated_or_qualified_name_gives_none)
{
	expect((const char *const[]){"neg_log_loss", "negLoss", "accuracy_drop", "drop_in_accuracy", "one_minus_iou", "1-accuracy",
				     "1/loss", "-loss", "val/-loss", "delta/accuracy", "acc_stderr,none", "loss_improvement",
				     "attack_success_rate", "forget_accuracy", "val_loss-train_loss", "error_recall", "\u0394acc",
				     "entropy", "loss_scale", "accuracy/worst_gap", NULL},
	       SCORE_UNKNOWN);
}
END_TEST

START_TEST(names_of_classes_are_variants_and_their_summary_is_none)
{
	ck_assert(score_name_is_variant("AP/class_12", "AP/class_1") && score_name_is_variant("val_cat_iou", "val_car_iou"));
	ck_assert(!score_name_is_variant("AP", "AP/cat") && !score_name_is_variant("AP/mean", "AP/cat"));
	ck_assert(!score_name_is_variant("val_loss", "val_AP_cat") && !score_name_is_variant("val_loss", "cat_loss"));
	ck_assert(!score_name_is_variant("mAP", "mAP") && !score_name_is_variant("mAP", ""));
}
END_TEST

START_TEST(a_name_is_any_printable_text)
{
	static const char *const good[] = {"metrics/mAP50-95(B)", "acc,none", "val acc", "../x", "\"<b>\\", "=1+1", "précision"};
	static const char *const bad[] = {"", "a\nb", "a\x1b[0m", "\xe9", "a\x7f"};
	char longest[SCORE_NAME_BYTES_MAX + 1];

	for (size_t i = 0; i < sizeof good / sizeof good[0]; i++)
		ck_assert_int_eq(score_name_check(good[i], strlen(good[i]), NULL), 0);
	for (size_t i = 0; i < sizeof bad / sizeof bad[0]; i++)
		ck_assert_int_eq(score_name_check(bad[i], strlen(bad[i]), NULL), STATUS_ENAME);
	ck_assert_int_eq(score_name_check("a\0b", 3, NULL), STATUS_ENAME);
	memset(longest, 'a', sizeof longest);
	ck_assert_int_eq(score_name_check(longest, SCORE_NAME_BYTES_MAX, NULL), 0);
	ck_assert_int_eq(score_name_check(longest, SCORE_NAME_BYTES_MAX + 1, NULL), STATUS_ENAME);
}
END_TEST

int main(void)
{
	TCase *all = tcase_create("score names");

	tcase_add_test(all, well_known_words_give_the_direction);
	tcase_add_test(all, a_negated_or_qualified_name_gives_none);
	tcase_add_test(all, names_of_classes_are_variants_and_their_summary_is_none);
	tcase_add_test(all, a_name_is_any_printable_text);
	return run_suite(suite_of(all));
}
