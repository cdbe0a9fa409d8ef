# Everything that building emad and its tests in C needs, from conda-forge: for any Linux, without root and without a compiler of
# its own. It takes 1.2 GB.
#
#   "$SHELL" <(curl -L https://micro.mamba.pm/install.sh)   # if there is neither micromamba nor conda
#   micromamba create -f client/python/environment.yml      # or conda env create -f ...
#   micromamba activate emad
#   pip install client/python                               # or PYTHON -m pip install ..., for the Python that you train with
#
# `make wheel` builds with the same packages.
# NNG 2 has another API.
name: emad
channels: [conda-forge]
dependencies:
  - python=3.15
  - pip
  - make
  - pkg-config
  - binutils
  - c-compiler
  - libuv
  - nng=1
  - msgpack-c
  - xxhash
  - jansson
  - libmicrohttpd
  - ncurses
  - zstd
  - check
