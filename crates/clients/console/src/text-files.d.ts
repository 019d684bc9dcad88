declare module "*.lua" {
  const text: string;
  export default text;
}
declare module "*.luau" {
  const text: string;
  export default text;
}
