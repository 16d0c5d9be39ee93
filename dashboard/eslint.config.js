import js from "@eslint/js";

export default [
  js.configs.recommended,
  {
    rules: {
      eqeqeq: "error",
      "max-lines-per-function": ["error", 70],
      "no-eval": "error",
      "no-implied-eval": "error",
      // tsc checks names against the DOM's types.
      "no-undef": "off",
      "no-var": "error",
      "prefer-const": "error",
    },
  },
];
