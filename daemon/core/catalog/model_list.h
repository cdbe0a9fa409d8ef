/*
 * Adds models to the service and its catalog, and removes them.
 *
 * Loop thread only.
 */
#pragma once

struct model;
struct service;

/*
 * service_include puts a model into the service's list, service_unlink takes one out and destroys it. predecessor: the
 * model whose newest version this one waits to inherit; NULL for none. catalog_reserve must have succeeded for its
 * name.
 */
void service_include(struct service *service, struct model *model, struct model *predecessor);
void service_unlink(struct service *service, struct model *model);

/* Takes a model out of the service; it is destroyed before the entry point returns, or when no job pins it any more. */
void service_remove(struct service *service, struct model *model);

/*
 * Unloads the versions and archived runs of a base name whose names mean something else by now. Readers keep their
 * views.
 */
void service_unload_stale(struct service *service, const char *base);
