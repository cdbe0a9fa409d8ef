/*
 * The text that Prometheus reads: families of metrics and their samples, in either of the two formats of metrics.h.
 */
#pragma once

#include <stdbool.h>
#include <stdio.h>

struct viewer;

enum metric_kind { GAUGE, COUNTER, HISTOGRAM, INFO };

/* The file to which metrics are written, and the family of metrics that is being written. */
struct exposition {
	FILE *file;
	const struct viewer *viewer; /* borrowed; whose runs get samples */
	bool open; /* OpenMetrics */
	const char *name;
	enum metric_kind kind;
};

/*
 * A family's head. name: without _total and _info; unit: the name's end, "" for none. In OpenMetrics a counter's family has
 * the name without _total, in the older format with it.
 */
void exposition_family(struct exposition *page, enum metric_kind kind, const char *name, const char *unit, const char *help);

/* One sample of the family; labels that are NULL are left out. */
void exposition_sample(struct exposition *page, const char *model, const char *name, const char *value_name, double value);

/* A family of one sample. */
void exposition_gauge(struct exposition *page, const char *name, const char *unit, const char *help, double value);

/* Write parts of samples that have other labels. */
void exposition_label(struct exposition *page, const char *separator, const char *name, const char *value);
void exposition_number(struct exposition *page, double value);
