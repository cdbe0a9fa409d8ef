# What `make install` puts where, and `make uninstall` takes away. The Makefile includes it.

PREFIX ?= /usr/local
bindir ?= $(PREFIX)/bin
libdir ?= $(PREFIX)/lib
includedir ?= $(PREFIX)/include
docdir ?= $(PREFIX)/share/doc/emad
unitdir ?= $(PREFIX)/lib/systemd/system
userunitdir ?= $(PREFIX)/share/systemd/user
presetdir ?= $(PREFIX)/lib/systemd/system-preset
catalogdir ?= $(PREFIX)/lib/systemd/catalog
sysusersdir ?= $(PREFIX)/lib/sysusers.d
tmpfilesdir ?= $(PREFIX)/lib/tmpfiles.d
mandir ?= $(PREFIX)/share/man
bashcompdir ?= $(PREFIX)/share/bash-completion/completions
zshcompdir ?= $(PREFIX)/share/zsh/site-functions
fishcompdir ?= $(PREFIX)/share/fish/vendor_completions.d

# An ordinary user's installation, and root's below its home, as in a container, are for that user alone: the settings go where the
# user's own daemon reads them, and nothing is installed for the system's.
is_own := $(if $(DESTDIR),,$(filter-out 0,$(shell id -u))$(and $(HOME),$(filter $(HOME)/%,$(PREFIX))))
# Where the daemon looks for its settings, whatever PREFIX is.
sysconfdir ?= $(if $(is_own),$(or $(XDG_CONFIG_HOME),$(HOME)/.config),/etc)

units := emad.service emad@.service emad-attach.socket emad-http.socket
# The README, and all that its pages link to. A copy of the sources, as in a user's container image, may lack .github.
pages := README.md client/demo/accuracy.png $(wildcard client/docs/* client/examples/*.py client/examples/*.c) \
	$(wildcard .github/CONTRIBUTING.md) daemon/README.md systemd/README.md tests/README.md tests/bench/RESULTS.md \
	proto/PROTOCOL.md proto/SCHEDULES.md systemd/jobs/slurm-prolog.sh systemd/jobs/slurm-epilog.sh \
	systemd/jobs/train.sbatch systemd/jobs/evaluator.sbatch systemd/jobs/Containerfile systemd/jobs/pod.yaml
manuals := daemon/emad.8 daemon/emad.conf.5 client/emactl/emactl.1 client/libemad.3 proto/emad-protocol.7

for_the_system := systemd/system-preset/50-emad.preset=$(presetdir)/50-emad.preset \
	systemd/emad.catalog=$(catalogdir)/emad.catalog systemd/sysusers.d/emad.conf=$(sysusersdir)/emad.conf \
	systemd/tmpfiles.d/emad.conf=$(tmpfilesdir)/emad.conf
# What is copied as it is, and what is filled in: SOURCE=TARGET.
copied := client/emad.h=$(includedir)/emad.h LICENSE=$(docdir)/LICENSE $(foreach p,$(pages),$(p)=$(docdir)/$(p)) \
	$(foreach f,emad.rules.yml grafana.json,daemon/monitoring/$(f)=$(docdir)/$(f)) \
	$(foreach m,$(manuals),$(m)=$(mandir)/man$(subst .,,$(suffix $(m)))/$(notdir $(m))) \
	$(if $(is_own),,$(for_the_system)) \
	client/emactl/completion/emactl.bash=$(bashcompdir)/emactl client/emactl/completion/_emactl=$(zshcompdir)/_emactl \
	client/emactl/completion/emactl.fish=$(fishcompdir)/emactl.fish
filled := client/emad.pc.in=$(libdir)/pkgconfig/emad.pc systemd/user/emad.service.in=$(userunitdir)/emad.service \
	$(if $(is_own),,$(foreach u,$(units),systemd/$(u).in=$(unitdir)/$(u)))
installed := $(bindir)/emad $(bindir)/emactl $(libdir)/libemad.so.$(VERSION) $(libdir)/$(SONAME) $(libdir)/libemad.so \
	$(foreach f,$(copied) $(filled),$(lastword $(subst =, ,$(f))))
folders := $(sort $(dir $(addprefix $(DESTDIR),$(installed)))) $(DESTDIR)$(sysconfdir)/emad/emad.conf.d
# Those that were not there before, so that `make uninstall` takes away no others.
made_folders := $(docdir)/folders

fill_in := sed -e '/^@service@$$/{r systemd/service.conf' -e 'd;}' -e 's|@PREFIX@|$(PREFIX)|g' \
	-e 's|@LIBDIR@|$(libdir)|g' -e 's|@INCLUDEDIR@|$(includedir)|g' -e 's|@bindir@|$(bindir)|g' \
	-e 's|@docdir@|$(docdir)|g' -e 's|@VERSION@|$(VERSION)|g'

install: $(products) ## First steps: installs under DESTDIR and PREFIX (/usr/local); the Python package: pip install client/python
	$(call say,INSTALL,$(DESTDIR)$(PREFIX))
	$(Q)made=$$(LC_ALL=C install -vd $(folders)) && $(if $(DESTDIR),true,\
		printf '%s\n' "$$made" | sed -n "s/.*creating directory '\(.*\)'/\1/p" >>$(made_folders))
	$(Q)install -m 755 $(B)/emad $(B)/emactl $(DESTDIR)$(bindir)
	$(Q)install -m 644 $(B)/$(SONAME) $(DESTDIR)$(libdir)/libemad.so.$(VERSION)
	$(Q)ln -sf libemad.so.$(VERSION) $(DESTDIR)$(libdir)/$(SONAME)
	$(Q)ln -sf $(SONAME) $(DESTDIR)$(libdir)/libemad.so
	$(Q)set -e; for f in $(copied); do install -m 644 "$${f%%=*}" "$(DESTDIR)$${f#*=}"; done
	$(Q)set -e; for f in $(filled); do $(fill_in) "$${f%%=*}" >"$(DESTDIR)$${f#*=}"; done
	$(call say,INSTALL,$(DESTDIR)$(sysconfdir)/emad)
	$(Q)test -e $(DESTDIR)$(sysconfdir)/emad/emad.conf || \
		install -m 644 systemd/emad.conf $(DESTDIR)$(sysconfdir)/emad/emad.conf
	$(Q)$(if $(DESTDIR)$(is_own),true,ldconfig || true)

uninstall: ## Build and package: removes what install put there, but for the settings in sysconfdir
	$(call say,REMOVE,$(DESTDIR)$(PREFIX))
	$(Q)rm -f $(addprefix $(DESTDIR),$(installed))
	$(Q)$(if $(DESTDIR),cd $(DESTDIR) && rmdir -p --ignore-fail-on-non-empty $(folders:$(DESTDIR)/%=%) 2>/dev/null || true,\
		! [ -e $(made_folders) ] || { made=$$(LC_ALL=C sort -ru $(made_folders)); rm $(made_folders); \
		rmdir --ignore-fail-on-non-empty $$made; })
