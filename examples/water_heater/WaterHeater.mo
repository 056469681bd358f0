model WaterHeater "An electric heater in a small tank, and a pipe from it to the tap"
  input Real power(unit = "kW", min = 0, max = 30, start = 10) "Electric power";
  input Real demand(unit = "l/min", min = 0, start = 4) "Water drawn at the tap";
  output Real T_tank(unit = "degC") "Temperature in the tank";
  output Real T_tap(unit = "degC") "Temperature at the tap";
  parameter Real T_cold(unit = "degC") = 10 "Temperature of the supply";
  parameter Real T_start(unit = "degC") = 50 "Temperature of the water at the start";
protected
  constant Integer cells = 8;
  constant Real c_water = 4.19 "kJ/(l K)";
  constant Real V_tank = 4 "l";
  constant Real V_pipe = 1.5 "l";
  constant Real C_rod = 4 "kJ/K";
  constant Real G_rod = 0.4 "kW/K";
  Real T_rod "Temperature of the heating rod";
  Real T_pipe[cells] "Temperatures along the pipe";
initial equation
  T_rod = T_start + 25;
  T_tank = T_start;
  T_pipe = fill(T_start, cells);
equation
  C_rod * der(T_rod) = power - G_rod * (T_rod - T_tank);
  V_tank * der(T_tank) = G_rod * (T_rod - T_tank) / c_water + demand / 60 * (T_cold - T_tank);
  V_pipe / cells * der(T_pipe) = demand / 60 * (cat(1, {T_tank}, T_pipe[1:cells - 1]) - T_pipe);
  T_tap = T_pipe[cells];
  assert(T_tank < 100, "The water boils");
end WaterHeater;
