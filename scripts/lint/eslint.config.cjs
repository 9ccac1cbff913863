// The usual rules of ESLint, for `scripts/lint/check`. That script installs the packages outside
// the project, where the type checker finds no types for them.
/** @type {(name: string) => any} */
const load = require;
const { configs } = load("@eslint/js");
const { browser, node } = load("globals");

module.exports = [configs.recommended, { languageOptions: { globals: { ...browser, ...node } } }];
