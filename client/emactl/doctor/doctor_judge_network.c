/*
 * Makes findings about [http] and [network]. See doctor.h.
 */
#include "client/emactl/doctor/doctor.h"

#include "client/emactl/terminal/format_number.h"
#include "proto/util/shell_word.h"

#include <errno.h>
#include <inttypes.h>
#include <string.h>

enum { OTHERS_MAY_READ = 04 };

static const int64_t END_SOON_S = 30 * 86400;

/* Judges a file with a secret by the daemon's own rules, before the daemon refuses it at its next start. */
static void judge_secret(const struct doctor_file *file, const char *name, const char *key, const char *remedy,
                         const struct doctor_facts *facts, struct doctor_findings *findings)
{
	struct doctor_finding *finding;

	if (!file->path[0])
		return;
	if (file->path[0] != '/') {
		doctor_find(findings, name, DOCTOR_OK, "%s=%s is provided by systemd (LoadCredential=)", key,
		            file->path);
	} else if (file->error == EACCES) {
		finding = doctor_find(findings, name, DOCTOR_WARN, "not checked, because %s=%s is not accessible to "
		                      "user %s", key,
		                      file->path, facts->user);
		doctor_fix(finding, "sudo %s", doctor_command(facts, "doctor", true).text);
	} else if (file->error) {
		finding = doctor_find(findings, name, DOCTOR_FAIL, "%s=%s: %s", key, file->path, strerrordesc_np(file->error));
		/* Only the service runs in the group emad. */
		doctor_fix(finding, facts->is_own || facts->is_other
		                    ? "create %s, readable only by the daemon's user" : remedy,
		           shell_word(file->path).text);
	} else if (file->mode & OTHERS_MAY_READ) {
		finding = doctor_find(findings, name, DOCTOR_FAIL,
		                      "everybody on this host may read %s (mode %04" PRIo32 "; %s=)", file->path, file->mode, key);
		doctor_fix(finding, "%schmod o= %s", file->is_mine ? "" : "sudo ", shell_word(file->path).text);
	} else {
		doctor_find(findings, name, DOCTOR_OK, "%s (mode %04" PRIo32 ")", file->path, file->mode);
	}
}

/* Whether somebody can listen or answers at the address. If not, adds a finding. */
static bool is_there(const struct doctor_facts *facts, const struct doctor_place *place, const char *name,
                     struct doctor_findings *findings)
{
	struct doctor_finding *finding;

	if (place->error <= 0)
		return true;
	if (facts->connect_code == 0) {
		finding = doctor_find(findings, name, DOCTOR_FAIL,
		                      "the daemon does not answer at %s: %s (restart it after changing addresses)",
		                      place->name, strerrordesc_np(place->error));
		doctor_fix(finding, "%s", doctor_restart(facts).text);
	} else if (place->error == EADDRINUSE) {
		finding = doctor_find(findings, name, DOCTOR_FAIL,
		                      "port %s of %s is taken by another program, so the daemon cannot start", place->port,
		                      place->name);
		doctor_fix(finding, "sudo ss -ltnp 'sport = :%s'   # end that program, or change %s= in %s", place->port,
		           place->is_http ? "http-listen" : "listen", doctor_settings(facts));
	} else {
		finding = doctor_find(findings, name, DOCTOR_FAIL, "cannot listen at %s: %s", place->name,
		                      strerrordesc_np(place->error));
		doctor_fix(finding,
		           "ip address   # lists this host's addresses; set %s= in %s to one of them",
		           place->is_http ? "http-listen"
		           : "listen", doctor_settings(facts));
	}
	return false;
}

static void judge_place(const struct doctor_facts *facts, const struct doctor_place *place,
                        struct doctor_findings *findings)
{
	const char *name = place->is_http ? "HTTP" : "network";
	struct doctor_finding *finding;

	if (!is_there(facts, place, name, findings))
		return;
	if (place->is_loopback) {
		doctor_find(findings, name, DOCTOR_OK, "%s, reachable only from this host%s", place->name,
		            place->is_http && facts->http_token.path[0] ? ", with a token" : "");
	} else if (place->is_http && !facts->http_token.path[0]) {
		finding = doctor_find(findings, name, DOCTOR_WARN,
		                      "%s is open to other hosts, and there is no token: all their requests are refused",
		                      place->name);
		doctor_fix(finding, "put a long random token into a file that only the daemon can read, set "
		           "http-token-file= under [http] in %s to it, then: %s",
		           doctor_settings(facts), doctor_restart(facts).text);
	} else if (place->is_http) {
		finding = doctor_find(findings, name, DOCTOR_WARN,
		                      "%s is open to other hosts: the token and the EMAs travel unencrypted",
		                      place->name);
		doctor_fix(finding,
		           "set http-listen=127.0.0.1:%s under [http] in %s, put an HTTPS proxy in front of it, then: "
		           "%s",
		           place->port, doctor_settings(facts), doctor_restart(facts).text);
	} else if (!place->is_tls) {
		finding = doctor_find(findings, name, DOCTOR_WARN, "%s is not encrypted: tokens and weights can be read in transit",
		                      place->name);
		doctor_fix(finding, "set listen=tls+tcp:... with tls-certificate= and tls-key= under [network] in %s, then: %s",
		           doctor_settings(facts), doctor_restart(facts).text);
	} else {
		doctor_find(findings, name, DOCTOR_OK, "%s, encrypted, for other hosts", place->name);
	}
}

static void renew(struct doctor_finding *finding, const struct doctor_facts *facts)
{
	doctor_fix(finding, "openssl x509 -req -in daemon.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 "
	           "-out %s   # then: %s", shell_word(facts->certificate.path).text,
	           facts->is_own || facts->is_other ? doctor_restart(facts).text : "sudo systemctl reload emad");
}

static void judge_certificate(const struct doctor_facts *facts, struct doctor_findings *findings)
{
	const char *path = facts->certificate.path;
	const int64_t left_s = facts->certificate_end_s - facts->wall_s;
	struct doctor_finding *finding;

	if (path[0] != '/')
		return;
	if (facts->certificate.error && facts->certificate.error != EACCES) {
		finding = doctor_find(findings, "certificate", DOCTOR_FAIL, "tls-certificate=%s: %s", path,
		                      strerrordesc_np(facts->certificate.error));
		renew(finding, facts);
	} else if (facts->certificate_end_s == 0) {
		finding = doctor_find(findings, "certificate", DOCTOR_WARN,
				      "the expiry date of %s cannot be read by user %s",
				      path, facts->user);
		doctor_fix(finding, "sudo openssl x509 -noout -enddate -in %s", shell_word(path).text);
	} else if (left_s <= 0) {
		finding = doctor_find(findings, "certificate", DOCTOR_FAIL,
		                      "%s expired %s ago: clients cannot connect with TLS", path,
		                      format_duration_us((uint64_t)-left_s * 1000000).text);
		renew(finding, facts);
	} else if (left_s < END_SOON_S) {
		finding = doctor_find(findings, "certificate", DOCTOR_WARN, "%s expires in %s", path,
		                      format_duration_us((uint64_t)left_s * 1000000).text);
		renew(finding, facts);
	} else {
		doctor_find(findings, "certificate", DOCTOR_OK, "%s is valid for another %" PRId64 " days", path, left_s / 86400);
	}
}

void doctor_judge_network(const struct doctor_facts *facts, struct doctor_findings *findings)
{
	/* Without a file, emad checks this user's own settings if there are any. */
	const char *file = facts->is_own ? "" : facts->is_other ? " FILE" : "=-/etc/emad/emad.conf";
	const char *which = facts->is_other ? " of that daemon's FILE" : "";
	struct doctor_finding *finding;

	if (facts->are_settings_wrong) {
		finding = doctor_find(findings, "settings", DOCTOR_FAIL,
		                      "the configuration has errors: the daemon would fail to start or reload");
		doctor_fix(finding, "emad --check-config%s   # lists the wrong lines%s", file, which);
	}
	if (facts->settings_doubt[0]) {
		finding = doctor_find(findings, "settings", DOCTOR_WARN, "%s", facts->settings_doubt);
		doctor_fix(finding, "emad --check-config%s   # lists all such lines%s", file, which);
	}
	if (facts->token_owner[0])
		doctor_find(findings, "token owners", DOCTOR_OK,
		            "models created with token '%s' cannot be updated by processes on the daemon's own host. "
		            "If a job also has ranks there, add user=USER (the job's Unix user) to that token's line "
		            "in the daemon's token file",
		            facts->token_owner);
	if (!facts->has_settings)
		return;
	for (size_t i = 0; i < facts->place_count; i++)
		judge_place(facts, &facts->places[i], findings);
	judge_secret(&facts->http_token, "HTTP token", "http-token-file",
	             "openssl rand -hex 32 | sudo install -m 640 -g emad /dev/stdin %s", facts, findings);
	judge_secret(&facts->tokens, "tokens", "token-file",
	             "echo trainer $(openssl rand -hex 32) push | sudo install -m 640 -g emad /dev/stdin %s", facts,
	             findings);
	judge_secret(&facts->key, "TLS key", "tls-key",
	             "sudo install -m 640 -g emad daemon.key %s   # daemon.key is your certificate's private key",
	             facts, findings);
	judge_certificate(facts, findings);
}
