// Finds the server's binary, which is in a separate package for each platform.
'use strict';

const { optionalDependencies, version } = require('./package.json');

function binaryPath() {
  const name = `bristlecone-${process.platform}-${process.arch}`;
  if (!(name in optionalDependencies)) {
    throw new Error(`Bristlecone has no binary for ${process.platform} on ${process.arch}; use its container image`);
  }
  try {
    return require.resolve(`${name}/bristlecone`);
  } catch (cause) {
    throw new Error(
      `cannot find Bristlecone's binary, because the optional dependency ${name}@${version} is not installed; ` +
        'install it too. On Linux it needs glibc, which Alpine does not have',
      { cause },
    );
  }
}

exports.binaryPath = binaryPath;
