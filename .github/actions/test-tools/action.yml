name: Install the tools of the tests
description: The hosted machines have older compilers and runtimes than the tests need.

runs:
  using: composite
  steps:
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with:
        go-version-file: cluster-tests/sdk/go/go.mod
        cache: false
    - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@249970729cb0ef3589644e2896645e5dc5ba9c38 # v6.5.0
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
    - name: Install Rust, GCC, Java and Maven
      shell: bash
      env:
        MAVEN: 3.10.3
      run: |
        rustup update stable --no-self-update
        cd "$RUNNER_TEMP"
        micromamba create --yes --prefix "$PWD/gcc" --channel conda-forge gcc=16 gxx=16
        micromamba create --yes --prefix "$PWD/java" --channel conda-forge openjdk=25
        mvn --quiet dependency:unpack -DoutputDirectory=. "-Dartifact=org.apache.maven:apache-maven:$MAVEN:tar.gz:bin"
        printf '%s\n' "$PWD"/{gcc,java/lib/jvm,"apache-maven-$MAVEN"}/bin >>"$GITHUB_PATH"
        echo "JAVA_HOME=$PWD/java/lib/jvm" >>"$GITHUB_ENV"
