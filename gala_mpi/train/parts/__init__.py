"""The state of a rank, which the assembly makes and the loop works on."""
