/*
 * Finds the value that stands beside a metric's name in a clean text (printed_text.h): in JSON or a Python dict at any depth, as
 * "name: value" or "name=value", in a row of a table, or below the title of a column. Pure.
 */
#pragma once

#include <stdbool.h>

enum label_rank {
	LABEL_NONE,
	LABEL_WEAK,      /* probably another quantity: "train accuracy" */
	LABEL_AFFIXED,   /* "eval_accuracy" for accuracy */
	LABEL_IN_PHRASE, /* "Top-1 accuracy", "step 5 accuracy" */
	LABEL_EXACT,
	LABEL_KEY, /* the same within braces */
};

struct labelled {
	enum label_rank rank;
	double value;
	const char *line;  /* borrowed from the text */
	bool is_ambiguous; /* the label has more than the name, or several values, or the number has two readings */
	bool is_in_bar;    /* it may be a running value */
};

/*
 * Finds the last of the values with the highest rank. Case does not matter, nor which of "_-/ " joins two words. A name that is not in
 * the text as a whole may be a path: "hellaswag/acc,none" is acc in a row, or below keys, with the words hellaswag and none.
 */
struct labelled printed_label_find(const char *text, const char *name);
