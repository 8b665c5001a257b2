/**
 * Returns the server's absolute path, for `executable: { type: 'existing-path', path }` of Temporal's
 * `TestWorkflowEnvironment`.
 *
 * @throws If the package with this platform's binary is not installed.
 */
export function binaryPath(): string;
