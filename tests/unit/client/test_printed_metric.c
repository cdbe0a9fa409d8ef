/* Reading a metric from what evaluation programs print: the right number, and none wherever it would be a guess. */
#include "client/emactl/watch/printed_metric.h"

#include <check.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "client/emactl/watch/printed_text.h"
#include "tests/run_suite.h"

struct example {
	const char *name;
	double value; /* if none is certain: what a guess would take */
	const char *texts[2]; /* standard output, and standard error or NULL */
};

#define LM_EVAL \
	"hf (pretrained=/m/std-0.05), gen_kwargs: (None), limit: None, num_fewshot: None, batch_size: 1\n" \
	"|  Tasks  |Version|     Filter     |n-shot|  Metric   |   |Value |   |Stderr|\n" \
	"|---------|------:|----------------|-----:|-----------|---|-----:|---|-----:|\n" \
	"|arc_easy |      1|none            |     0|acc        |↑  |0.4381|±  |0.0102|\n" \
	"|         |       |none            |     0|acc_norm   |↑  |0.3948|±  |0.0100|\n" \
	"|gsm8k    |      3|flexible-extract|     5|exact_match|↑  |0.0220|±  |0.0040|\n" \
	"|         |       |strict-match    |     5|exact_match|↑  |0.0150|±  |0.0033|\n" \
	"|hellaswag|      1|none            |     0|acc        |↑  |0.2892|±  |0.0045|\n" \
	"|         |       |none            |     0|acc_norm   |↑  |0.3114|±  |0.0046|\n" \
	"|wikitext |      2|none            |     0|bits_per_byte|↓|0.9769|±  |   N/A|\n"
#define LM_EVAL_JSON \
	"{\n  \"results\": {\n    \"arc_easy\": {\n      \"alias\": \"arc_easy\",\n      \"acc,none\": 0.4381,\n" \
	"      \"acc_stderr,none\": 0.0102\n    },\n    \"hellaswag\": {\n      \"acc,none\": 0.2892,\n      \"acc_norm,none\": 0.3114\n" \
	"    }\n  },\n  \"higher_is_better\": {\n    \"hellaswag\": {\n      \"acc\": true\n    }\n  }\n}\n"
#define ULTRALYTICS_TITLES "                 Class     Images  Instances      Box(P          R      mAP50  mAP50-95): "
#define ULTRALYTICS_ROWS \
	"                   all        128        929       0.64      0.537      0.605      0.446\n" \
	"                person         61        254      0.797      0.677      0.764      0.538\n" \
	"         traffic light          4         14      0.738      0.202      0.209      0.139\n" \
	"Speed: 0.2ms preprocess, 41.1ms inference, 0.0ms loss, 1.2ms postprocess per image\nResults saved to \x1b[1mruns/detect/val2\x1b[0m\n"
#define ULTRALYTICS \
	"\r\x1b[K" ULTRALYTICS_TITLES "50% ━━━━━━────── 4/8 1.1it/s 3.5s<3.5s\r\x1b[K" ULTRALYTICS_TITLES \
	"100% ━━━━━━━━━━━━ 8/8 1.2it/s 6.9s\n" ULTRALYTICS_ROWS
#define TIMM_BATCHES \
	"Test: [   0/196]  Time: 2.1s (2.1s,  121.90/s)  Loss:  0.4512 (0.4512)  Acc@1:  91.797 ( 91.797)  Acc@5:  98.047 ( 98.047)\n" \
	"Test: [ 190/196]  Time: 0.1s (0.2s, 1280.00/s)  Loss:  1.2000 (0.9000)  Acc@1:  69.922 ( 80.301)  Acc@5:  94.141 ( 95.100)\n"
#define TRAINER "{'eval_loss': 0.31, 'eval_accuracy': 0.9134, 'eval_runtime': 3.2, 'eval_samples_per_second': 156.2, 'epoch': 3.0}\n"
#define TQDM "\r  0%|          | 0/40 [00:00<?, ?it/s]\r100%|██████████| 40/40 [00:03<00:00, 12.50it/s, acc=0.5]\n"

static const struct example CERTAIN[] = {
	{"acc", 0.5, {"", TQDM}},
	/* Labels. */
	{"acc", 0.9134, {"acc: tensor(0.9134, device='cuda:0', grad_fn=<MeanBackward0>)\n"}},
	{"acc", 1, {"acc: tensor(1., device='xpu:0', dtype=torch.float16)\n"}},
	{"accuracy", 0.9134, {"\x1b[1mAccuracy\x1b[0m: \x1b[38;5;2m0.9134\x1b[0m\nDone in 12.3 s\n"}},
	{"accuracy", 91.34, {"accuracy: 91,34 %\nDone in 12.3 s\n"}},
	{"tokens", 1234567.5, {"tokens = 1,234,567.5 in 3 s\n"}},
	{"ppl", 1234.5, {"ppl: 1.234,5 (3 s)\n"}},
	{"reward", -0.5, {"reward：−0.5, 7 episodes\n"}},
	{"accuracy", 0.9134, {"Test set: Average loss: 0.0312, Accuracy: 9134/10000 (91%)\n"}},
	{"accuracy", 91.3, {"Accuracy (%): 91.3\nTime (s): 4\n"}},
	{"acc", 0.9134, {"acc=0.9134,loss=0.3,n=5\n"}},
	{"val_acc", 0.9134, {"[2025-01-31 12:00:01,123][main][INFO] - epoch 3 | val acc 0.9134 | lr 0.1\n"}},
	{"fid", 12.345678, {"100%|####| 10/10 [00:05<00:00,  1.9it/s]\nFID:  12.345678\n"}},
	{"accuracy", 0.9134, {"313/313 ━━━━━━━━━━━━━━━━━━━━ 1s 2ms/step - accuracy: 0.9134 - loss: 0.3\n"}},
	{"accuracy", 0.9134, {"Loaded 3 shards\n", "01/31/2025 12:00:01 - INFO - __main__ - accuracy = 0.9134\n" TQDM}},
	{"accuracy", (double)NAN, {"step 1000 accuracy: nan\n"}},
	{"accuracy", (double)NAN, {"{\"accuracy\": null, \"n\": 3}\n"}},
	{"loss", (double)INFINITY, {"step 1000 loss: Infinity\n"}},
	{"acc", 0.9, {"train_acc: 0.99\nacc: 0.9\nbest acc: 0.95\n"}},
	{"top-1 accuracy", 76.1, {"Top-1 accuracy: 76.1\nTop-5 accuracy: 93.0\n"}},
	{"accuracy", 0.9, {"accuracy: 0.9\nbalanced accuracy: 0.8\n"}},
	{"acc", 0.9, {"model=vit, acc=0.9, lr=1e-3\n"}},
	{"acc", 0.9, {"step 5, acc: 0.9 ± 0.1, loss: 0.3\n"}},
	{"acc", 0.9, {"acc: 0.9 +/- 0.1\n"}},
	{"acc", 0.9, {"acc 0.9 (loss 0.3)\n"}},
	{"psnr", 28.4, {"PSNR: 28.4 dB, SSIM (Y): 0.9\n"}},
	{"acc", 0.9, {"acc: 0.9 val/loss: tensor(0.3)\n"}},
	{"acc", 0.9, {"acc: 0.9 top-5: 0.95\n"}},
	/* A display that redraws itself is one line. */
	{"acc", 0.9, {"\rbatch  9: acc 0.5\rbatch 10: acc 0.7\b\b\b\rbatch 11: acc 0.9\r   \r\n"}},
	{"acc", 0.9, {"acc: 0.9\rloss: 0.3\r"}},
	/* Dicts and JSON. */
	{"acc", 0.9, {"acc 0.5\nacc 0.7\n{\"acc\": 0.9}\n"}},
	{"eval/loss", 0.31, {TRAINER}},
	{"weights/loss", 2, {"{\"weights\": {\"loss\": 2}, \"val_loss\": 0.9}\n"}},
	{"all/mAP50", 0.605, {ULTRALYTICS}},
	{"map", 0.6, {"{'classes': tensor(0, dtype=torch.int32),\n 'map': tensor(0.6000),\n 'map_50': tensor(1.),\n 'map_large': tensor(-1.)}\n"}},
	{"accuracy", 0.9134, {"{\"accuracy\":0.9134,\"classes\":{\"cat\":{\"accuracy\":0.5}},\"accuracy_stderr\":0.004}"}},
	{"metrics/mAP50-95(B)", 0.446, {"{'metrics/mAP50(B)': np.float64(0.605), 'metrics/mAP50-95(B)': np.float64(0.446), 'fitness': 0.46}\n"}},
	{"arc_easy/acc,none", 0.4381, {LM_EVAL_JSON}},
	{"hellaswag/acc", 0.2892, {LM_EVAL_JSON}},
	{"acc_norm", 0.3114, {LM_EVAL_JSON}},
	/* Rows of tables. */
	{"arc_easy/acc_norm", 0.3948, {LM_EVAL}},
	{"hellaswag/acc,none", 0.2892, {LM_EVAL}},
	{"exact_match,flexible-extract", 0.022, {LM_EVAL}},
	{"bits_per_byte", 0.9769, {LM_EVAL}},
	{"test_acc", 0.9134, {"┏━━━━━━━━━━━━━┳━━━━━━━━━━━━━━┓\n┃ Test metric ┃ DataLoader 0 ┃\n┡━━━━━━━━━━━━━╇━━━━━━━━━━━━━━┩\n"
	                     "│\x1b[36m  test_acc   \x1b[0m│    0.9134    │\n│  test_loss  │     0.31     │\n└─────────────┴──────────────┘\n"}},
	{"accuracy", 0.91, {"           precision  recall  f1-score  support\n\n accuracy                         0.91     5000\n"}},
	{"acc", 0.9134, {"metric,value\nacc,0.9134\nloss,0.31\n"}},
	{"top1", 80.38, {"--result\n{\n    \"model\": \"resnet50\",\n    \"top1\": 80.38,\n    \"top1_err\": 19.62,\n    \"img_size\": 224\n}\n"}},
	/* Columns of tables. */
	{"person/mAP50", 0.764, {ULTRALYTICS}},
	{"fid", 2.5, {"| model | fid | clip |\n|---|---|---|\n| big one | 2.5 ± 0.1 | 0.31 |\n"}},
	{"acc", 0.9, {"model,acc,\"loss, mean\"\n\"a,b\",0.9,3\n"}},
	{"val acc", 0.9, {"step;loss;val acc\n5;0,3;0,9\n"}},
	{"acc", 0.9, {"step\tacc\tloss\n5\t0.9\t0.3\n"}},
	{"Training Loss", 0.5, {"Step  Training Loss  Validation Loss\n 100            0.5              0.7\n"}},
	{"acc", 0.9, {"acc:\n  0.9\ntime: 3\n"}},
};

static const struct example AMBIGUOUS[] = {
	{"acc", 0.9, {"acc: 0.9\nseed 2 acc: 0.8\n"}},
	{"acc", 0.9, {"step 5 acc: 0.8\nTest acc: 0.9\n"}},
	{"accuracy", 93, {"Top-1 accuracy: 76.1\nTop-5 accuracy: 93.0\n"}},
	{"accuracy", 93, {"Top-5 accuracy: 93.0\n"}},
	{"fid", 7, {"seed 1 fid: 8\nseed 2 fid: 7\n"}},
	{"acc", 0.8, {"epoch 3 acc: 0.9 acc: 0.8\n"}},
	{"acc", 0.9, {"acc: 0.9\n", "acc: 0.8\n"}},
	{"acc", 0.9, {"acc (raw): 0.9\n"}},
	{"acc", 0.8, {"acc: 0.9\nacc: 0.8\nacc: 0.8\n"}},
	{"acc", 0.8, {"{\"ema\": {\"acc\": 0.9}, \"raw\": {\"acc\": 0.8}}\n"}},
	{"R", 0.537, {ULTRALYTICS_TITLES "100%|██████████| 8/8 [00:06<00:00,  1.2it/s]\n" ULTRALYTICS_ROWS}},
	{"mAP50-95", 0.446, {ULTRALYTICS}},
	{"mAP50", 0.605, {ULTRALYTICS}},
	{"Acc@1", 80.38, {"", TIMM_BATCHES " * Acc@1 80.380 (19.620) Acc@5 95.100 (4.900)\n"}},
	{"test_acc", 0.9134, {"─────────\n   Test metric     DataLoader 0\n─────────\n  test_acc_epoch    0.9134\n    test_loss        0.31\n"}},
	{"mAP50", 0.605, {"{'metrics/mAP50(B)': np.float64(0.605), 'metrics/mAP50-95(B)': np.float64(0.446), 'fitness': 0.46}\n"}},
	{"acc", 0.9, {"{\"step\": 1, \"acc\": 0.5}\n{\"step\": 2, \"acc\": 0.9}\n"}},
	{"f1", 0.9, {"{'MulticlassAccuracy': tensor(0.9134), 'MulticlassF1Score': tensor(0.9000)}\n"}},
	{"accuracy", 0.9134, {"{'MulticlassAccuracy': tensor(0.9134, device='cuda:0'), 'MulticlassF1Score': tensor(0.9, device='cuda:0')}\n"}},
	{"accuracy", 0.9134, {"{'eval_loss': '0.31', 'eval_accuracy': '0.9134', 'epoch': '3'}\n"}},
	{"accuracy", 0.9134, {"***** eval metrics *****\n  epoch         =        3.0\n  eval_accuracy =     0.9134\n  eval_runtime  = 0:00:03.20\n"}},
	{"accuracy", 0.9134, {TRAINER}},
	{"accuracy", 0.9, {"Computing the accuracy of 5000 images\nThe accuracy is 0.9.\nexit 0\n"}},
	{"loss", 0.3, {"val loss: 0.3\ntrain loss: 0.1\n"}},
	{"acc", 0.9, {"step 1 acc 0.5\nstep 2 acc 0.7\nFinal acc: 0.9\nbest acc: 0.95\n"}},
	{"acc", 0.9134, {"acc 0.9134\n" TQDM}},
	{"acc", 0.2892, {LM_EVAL}},
	{"acc", 0.2892, {LM_EVAL_JSON}},
	{"gsm8k", 0.022, {LM_EVAL}},
	{"metrics/mAP50-95(B)", 0.446, {ULTRALYTICS}},
	{"Acc@1", 69.922, {TIMM_BATCHES}},
	{"acc", 0.8, {"cat: acc 0.9\ndog: acc 0.8\n"}},
	{"acc", 0.8, {"val_acc: 0.9\ntest_acc: 0.8\n"}},
	{"acc", 0.99, {"train_acc: 0.99\nDone in 3 s\n"}},
	{"acc", 0.9, {"acc: tensor([0.9000, 0.8000])\n"}},
	{"acc", 0.9, {"│ acc │ 0.9 │ 0.8 │\n"}},
	{"ppl", 1.234, {"ppl: 1,234\n"}},
	{"top5", 76.1, {"top1/top5: 76.1/93.0\n"}},
	/* One of several names, or of several numbers. */
	{"acc", 0.9134, {"task;metric;;value;stderr\nqa;acc;↑;0,9134;0,004\n"}},
	{"lpips", 28.4, {"PSNR, LPIPS: 28.4, 0.12\n"}},
	{"lpips", 28.4, {"Results: PSNR | LPIPS = 28.4 dB | 0.12\n"}},
	{"f1", 0.8, {"P / R / F1: 0.8 / 0.6 / 0.69\n"}},
	{"cer", 12.4, {"WER, CER: 12,4\n"}},
	{"cer", 12, {"WER & CER: 12% and 4%\n"}},
	{"cer", 12, {"WER; CER: 12; 4\n"}},
	{"lpips", 28.4, {"psnr, lpips:  28.4\n 0.12\n"}},
	{"AP", 0.75, {"AP 0.75: 0.41\n"}},
	{"AP", 0.75, {"AP 0.75 IoU: 0.41\n"}},
	{"AP", 0.5, {"AP 0.5-0.95 0.41\n"}},
	{"recall", 10, {"recall 10 = 0.6\n"}},
	{"loss", 0.9, {"loss: 0.9 -> 0.4\n"}},
	{"loss", 0.9, {"loss: 0.9 (0.4)\n"}},
	{"acc", 0.9, {"acc: 0.9 vs 0.8\n"}},
	{"acc", 0.9, {"acc: tensor(0.9) tensor(0.8)\n"}},
	{"acc", 0.9, {"acc: 0.9 ± 0.1, 0.8 ± 0.1\n"}},
	{"acc", 0.9, {"acc,0.9,0.8\n"}},
	{"loss", 2, {"Config(loss=2, n=8)\n0.3\n"}},
	{"acc", 0.9134, {"0.9134\n", "acc: 0.5\n"}},
	{"loss", 2, {"{\"weights\": {\"loss\": 2}, \"val_loss\": 0.9}\n"}},
	{"loss", 2, {"{'eval': {'eval_loss': 0.9}, 'config': {'loss': 2}}\n"}},
};

static const struct example UNLABELLED[] = {
	{"acc", 0.9134, {"0.9134\n"}},
	{"acc", 0.9134, {"tensor(0.9134, device='cuda:0', grad_fn=<MeanBackward0>)\n"}},
	{"acc", 0.9134, {"np.float64(0.9134)\r\n"}},
	{"acc", 0.9134, {TQDM "0.9134\n"}},
	{"acc", 1, {TQDM "1\n"}},
	{"acc", 0.3, {"loss: 0.3\n"}},
	{"acc", 76.1, {"2025-01-31 12:00:01,123 INFO Top-1 is 76.1\n"}},
	{"acc", -1.5e-5, {"result -1.5e-05"}},
	{"acc", 12.3, {"0.9134\nDone in 12.3 s\n"}},
	{"accuracy", 0.9134, {"Computing the accuracy on 5000 images\n0.9134\n"}},
	{"accuracy", 54, {"Accuracy of the network on the 10000 test images: 54 %\nDone in 12.3 s\n"}},
	{"accuracy", 7, {"Computing accuracy now\nLoaded 5000 images\nfound 7\n"}},
	{"acc", 76.1, {"Epoch: 3, Top-1: 76.1\n"}},
	{"acc", 0.3, {"{\"loss\": 0.3}\n"}},
	{"acc", 0.9134, {"{'lr': 0.1, 'batch': 8}\n0.9134\n"}},
	{"acc", 0.9134, {"lr=0.1 momentum=0.9\nresult 0.9134\n"}},
};

static const struct example OTHER_KEYS[] = {
	{"acc", (double)NAN, {"{\"acc_stderr\": 0.004, \"n\": 3}\n"}},
	{"val_loss", (double)NAN, {"{\"loss\": 0.4, \"accuracy\": 0.9}\nDone in 12.3 s\n"}},
	{"val_loss", (double)NAN, {"{\"loss\": 0.4}\n{\"accuracy\": 0.9}\n"}},
	{"val_loss", (double)NAN, {"{\n  \"loss\": 0.4,\n  \"per_class\": [\n    0.1,\n    0.2\n  ]\n}\n"}},
	{"fid", (double)NAN, {TRAINER}},
	{"fid", (double)NAN, {LM_EVAL_JSON}},
	{"loss", (double)NAN, {"{'train_loss': 0.1, 'accuracy': tensor(0.9)}\n"}},
	{"loss", (double)NAN, {"{'val_loss': 0.1, 'test_loss': 0.2}\n"}},
	{"val_loss", (double)NAN, {"loss=0.4 accuracy=0.9\n"}},
	{"val_loss", (double)NAN, {"loss: 0.4\naccuracy: 0.9\n"}},
};

static char *cleaned(const char *text)
{
	char *copy = strdup(text ? text : "");

	printed_text_clean(copy, strlen(copy));
	return copy;
}

static struct printed_metric find(const struct example *example, bool is_only)
{
	char *output = cleaned(example->texts[0]), *errors = cleaned(example->texts[1]);
	const struct printed_metric found = printed_metric_find(output, errors, example->name, is_only);

	free(output);
	free(errors);
	return found;
}

static void expect_none(const struct example *example)
{
	const struct printed_metric found = find(example, true);

	ck_assert_msg(found.certainty != METRIC_CERTAIN && found.certainty != METRIC_MISSING && isnan(found.value),
	              "%s is %g with certainty %d in: %.300s", example->name, found.value, found.certainty, example->texts[0]);
}

START_TEST(the_value_beside_the_name_is_taken)
{
	const struct example *example = &CERTAIN[_i];
	const struct printed_metric found = find(example, true);

	ck_assert_msg(found.certainty == METRIC_CERTAIN && (isnan(example->value) ? isnan(found.value) : found.value == example->value),
	              "%s is %g with certainty %d in: %.300s", example->name, found.value, found.certainty, example->texts[0]);
}
END_TEST

START_TEST(several_values_or_a_longer_label_give_no_value)
{
	expect_none(&AMBIGUOUS[_i]);
	ck_assert_int_eq(find(&AMBIGUOUS[_i], true).certainty, METRIC_AMBIGUOUS);
}
END_TEST

START_TEST(a_number_without_the_name_is_never_taken)
{
	expect_none(&UNLABELLED[_i]);
}
END_TEST

START_TEST(the_value_of_another_key_is_never_taken)
{
	expect_none(&OTHER_KEYS[_i]);
}
END_TEST

START_TEST(a_number_without_a_label_is_none_of_several_metrics)
{
	ck_assert_int_eq(find(&(struct example){"acc", 0, {"0.3\n"}}, false).certainty, METRIC_UNNAMED);
	ck_assert_int_eq(find(&(struct example){"acc", 0, {"top1 on 'cuda:0'\n", "warning 7\n"}}, true).certainty, METRIC_MISSING);
}
END_TEST

/* For the sanitizers: a command may be killed at any byte, and only the end of a long output is kept. */
START_TEST(any_beginning_and_any_end_of_an_output_can_be_read)
{
	for (size_t i = 0; i < sizeof CERTAIN / sizeof CERTAIN[0]; i++) {
		for (size_t cut = 0; CERTAIN[i].texts[0][cut]; cut++) {
			char *head = strndup(CERTAIN[i].texts[0], cut);
			const struct printed_metric found = find(&(struct example){CERTAIN[i].name, 0, {head, CERTAIN[i].texts[0] + cut}}, true);

			ck_assert((found.certainty <= METRIC_UNNAMED) == (found.line == NULL));
			free(head);
		}
	}
}
END_TEST

int main(void)
{
	TCase *all = tcase_create("printed metrics");

	tcase_add_loop_test(all, the_value_beside_the_name_is_taken, 0, sizeof CERTAIN / sizeof CERTAIN[0]);
	tcase_add_loop_test(all, several_values_or_a_longer_label_give_no_value, 0, sizeof AMBIGUOUS / sizeof AMBIGUOUS[0]);
	tcase_add_loop_test(all, a_number_without_the_name_is_never_taken, 0, sizeof UNLABELLED / sizeof UNLABELLED[0]);
	tcase_add_loop_test(all, the_value_of_another_key_is_never_taken, 0, sizeof OTHER_KEYS / sizeof OTHER_KEYS[0]);
	tcase_add_test(all, a_number_without_a_label_is_none_of_several_metrics);
	tcase_add_test(all, any_beginning_and_any_end_of_an_output_can_be_read);
	return run_suite(suite_of(all));
}
