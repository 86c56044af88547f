# Runs the gate's suites on the guided build each night, and the fuzzers with coverage feedback.
# docs/internals/testing.md describes both. Nothing here counts for the record of a candidate.
name: long
on:
  schedule:
  - cron: '17 1 * * *'
  workflow_dispatch:
permissions:
  contents: read
defaults:
  run:
    shell: bash
jobs:
  # A job may take six hours, so each group of suites has one of its own.
  suites:
    strategy:
      fail-fast: false
      matrix:
        group: [sources, wire, upstream, kube, install]
    runs-on: ${{ vars.LONG_RUNNER || 'ubuntu-26.04' }}
    # The suites need root on Debian, and make cgroups, loop devices and containers of their own.
    # Those containers' overlay file systems cannot lie on another overlay, hence the volumes.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns=host
      volumes: ['/dev:/dev', '/lib/modules:/lib/modules:ro', /tmp, /var/tmp]
    timeout-minutes: 360
    steps:
    - uses: actions/checkout@v7
      with:
        # Earlier releases are built from the history.
        fetch-depth: 0
    - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
    - run: rustup toolchain install
    - uses: actions/setup-go@v7
      with:
        go-version: 1.27.x
        check-latest: true
        cache: false
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
        generate-run-shell: false
    # Debian's own are too old. conda-forge's Maven only downloads the release that the tests require.
    - name: Install Python, Java and Maven for the clients' tests
      run: |
        micromamba create --yes --prefix /opt/clients --override-channels --channel conda-forge \
          python=3.15 openjdk=25 maven
        micromamba run --prefix /opt/clients mvn --batch-mode dependency:unpack \
          -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory=/opt
        ln -s /opt/clients/bin/{python3.15,java,javac} /opt/apache-maven-3.10.3/bin/mvn /usr/local/bin

    # This step's limit is below the job's, so that the logs are saved even after a hang.
    - run: make test-full PROFILE=guided GROUP=${{ matrix.group }}
      timeout-minutes: 340
    - if: failure()
      uses: actions/upload-artifact@v7
      with:
        name: logs-${{ matrix.group }}
        path: ~/.cache/ballast/logs

  fuzz:
    runs-on: ubuntu-26.04
    container: rust:1.100.1-bookworm
    timeout-minutes: 90
    steps:
    - uses: actions/checkout@v7
    - run: rustup toolchain install
    - run: make fuzz-guided
    - if: failure()
      uses: actions/upload-artifact@v7
      with:
        name: fuzz
        path: ~/.cache/ballast/fuzz
