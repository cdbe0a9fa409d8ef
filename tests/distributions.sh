#!/usr/bin/env bash
#
# What users do on fresh systems of their own: one command installs the wheel, and the system's PyTorch averages a model. The
# systems are Debian 13, and one with glibc 2.28, as RHEL 8 and Debian 10 have it. The same with the Debian packages, made on
# Debian 13. Those that were made here are installed on this release, which may be too old for python3-emad.
# `make check-distributions` makes wheel and packages first. `tests/distributions.sh SYSTEM...` tries the wheel alone, on these of
# glibc-2.28 and trixie.
#
# As root. It takes 7 GB in build/distributions.
set -euo pipefail
cd "$(dirname "$0")/.."

average=$(cat <<-'END'
	import math, torch, emad.torch
	model = torch.nn.Linear(4, 4)
	optimizer = torch.optim.SGD(model.parameters(), 0.1)
	ema = emad.torch.ModelEMA(model, decay=0.9, tau=10, optimizer=optimizer, name="first")
	average = model.weight.detach().clone()
	for step in range(1, 21):
	    model(torch.randn(8, 4)).sum().backward(); optimizer.step(); ema.update(model)
	    average.lerp_(model.weight.detach(), 1 - 0.9 * (1 - math.exp(-step / 10)))
	with ema.average_parameters(model):
	    assert torch.allclose(model.weight, average), (model.weight, average)
	print("PyTorch", torch.__version__, "averages with emad", emad.__version__)
END
)

oldest=build/distributions/glibc-2.28
systems=(glibc-2.28 trixie)
[ $# -eq 0 ] || systems=("$@")
for release in "${systems[@]}"; do
	if [ "$release" = glibc-2.28 ] && [ ! -e $oldest.complete ]; then
		echo "making a system with glibc 2.28"
		build/wheel/tools/bin/python tests/bare/oldest_glibc.py $oldest
		touch $oldest.complete
	fi
	echo "==== $release: wheel"
	tests/tree.sh "$release" "pip install -q --root-user-action=ignore --break-system-packages build/*.whl; python3 -c '$average'
		python3 -c 'import os; print(os.confstr(\"CS_GNU_LIBC_VERSION\"))'"
done
[ $# -eq 0 ] || exit 0
here=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
echo "==== $here: Debian packages"
tests/tree.sh "$here" "apt-get -q update >/dev/null; apt-get -q -y install ./build/*.deb >/dev/null; emactl start; emactl stop"
echo "==== trixie: Debian packages"
tests/tree.sh trixie "tests/setup.sh build; make deb; apt-get -q -y install ./build/deb/*.deb >/dev/null; python3 -c '$average'"
